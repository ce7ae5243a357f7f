# Fills the present directory with the files of the image.
wanted="jupyterlab==$VERSION"
micromamba create --yes --quiet --channel conda-forge --prefix "$PWD/opt/conda" --relocate-prefix /opt/conda python=3.13
pip --python opt/conda/bin/python3.13 install "${wanted%==latest}"
grep -rlI "$PWD" opt/conda/bin opt/conda/share/jupyter/kernels | xargs sed -i "s#$PWD##"
rm -r opt/conda/include
chown -R 1000:100 opt/conda
