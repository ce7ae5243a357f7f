# Fills the present directory with the files of the image. Its Python is that of Debian 12.
wanted="apache-superset[postgres]==$VERSION"
/usr/bin/python3.11 -m venv --without-pip app/.venv
# The makers' image pins its libraries, and their package does not.
pip --python app/.venv/bin/python install "${wanted%==latest}" cachetools rich 'flask-caching<2.4' 'celery<5.7' 'kombu<5.7'
grep -rlI "$PWD" app/.venv/bin | xargs sed -i "s#$PWD##"
