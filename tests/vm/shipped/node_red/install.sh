# Fills the present directory with the files of the image.
mkdir -p usr/local/bin usr/src/node-red
cp "$(node -p process.execPath)" usr/local/bin/node
npm install --prefix "$PWD/usr/src/node-red" --ignore-scripts --omit dev "node-red@$VERSION"
