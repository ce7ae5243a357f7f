# Fills the present directory with the files of the image.
wanted="ntfy=$VERSION"
micromamba create --yes --quiet --no-deps --channel conda-forge --prefix "$PWD/conda" "${wanted%=latest}"
install -D conda/bin/ntfy usr/bin/ntfy
rm -r conda
