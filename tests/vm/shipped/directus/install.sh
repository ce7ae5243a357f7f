# Fills the present directory with the files of the image. It has Node.js 22, like that of the makers.
micromamba create --yes --quiet --channel conda-forge --prefix "$PWD/usr/local" --relocate-prefix /usr/local nodejs=22
node=$PWD/usr/local
mkdir -p directus
cd directus
# This release of its sandbox comes compiled.
echo '{"overrides": {"isolated-vm": "6"}}' > package.json
npm install --ignore-scripts --prefer-offline "directus@$VERSION"
export PATH="$node/bin:$PATH" CPATH="$node/include" CFLAGS=-O0 CXXFLAGS=-O0
npm_config_nodedir=$node npm rebuild --build-from-source sqlite3
rm -r "$node/include" "$node/share"
