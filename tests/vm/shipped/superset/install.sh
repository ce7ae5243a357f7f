# Fills the present directory with the files of the image. Its Python is that of Debian 12.
wanted="apache-superset[postgres]==$VERSION"
/usr/bin/python3.11 -m venv --without-pip app/.venv
pip --python app/.venv/bin/python install "${wanted%==latest}"
grep -rlI "$PWD" app/.venv/bin | xargs sed -i "s#$PWD##"
