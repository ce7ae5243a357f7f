# Fills the present directory with the files of the image.
npm install --global --prefix "$PWD/usr/local" --ignore-scripts "n8n@$VERSION"
node=$(node -p process.execPath)
cp "$node" usr/local/bin/node
cd usr/local/lib/node_modules/n8n
# Its node-gyp needs distutils.
npm_config_python=/usr/bin/python3 npm_config_nodedir="${node%/bin/node}" npm rebuild --build-from-source sqlite3
