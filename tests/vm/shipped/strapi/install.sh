# Fills the present directory with the files of the image. The makers publish none; this follows their Dockerfile.
mkdir -p opt usr/local/bin
version=$(npm view "@strapi/strapi@$VERSION" version)
(cd opt && npx --yes "create-strapi@$version" app --non-interactive --js --use-npm --install --no-run --no-example \
  --no-git-init --skip-cloud --dbclient postgres --dbhost db --dbport 5432 --dbname strapi --dbusername strapi \
  --dbpassword unused)
(cd opt/app && NODE_ENV=production npm run build && rm .env)
cp "$(node -p process.execPath)" usr/local/bin/node
cp -a "$(npm root --global)/npm" usr/local/npm
ln -s ../npm/bin/npm-cli.js usr/local/bin/npm
chown -R 1000:1000 opt/app
