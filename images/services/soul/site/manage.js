// Management commands. Soul's own take a password only as an argument, and refuse a hexadecimal one as weak.
const fs = require("fs");
const { authConstants } = require("soul-cli/src/constants");
const { createDefaultTables } = require("soul-cli/src/controllers/auth");
const database = require("soul-cli/src/db");
const { hashPassword } = require("soul-cli/src/utils");

function fail(message) {
  console.error(message);
  process.exit(1);
}

async function setSuperuser(name) {
  const [password] = fs.readFileSync(0, "utf8").split(/\r?\n/);
  if (!password) fail("Give the password on standard input.");
  const { hashedPassword, salt } = await hashPassword(password, authConstants.SALT_ROUNDS);
  database.exec("PRAGMA journal_mode = WAL"); // Otherwise Soul would change the file at every start.
  await createDefaultTables();
  database
    .prepare(
      `INSERT INTO _users (username, hashed_password, salt, is_superuser) VALUES (?, ?, ?, 'true')
       ON CONFLICT (username) DO UPDATE
       SET hashed_password = excluded.hashed_password, salt = excluded.salt, is_superuser = 'true'`,
    )
    .run(name, hashedPassword, salt);
}

const [command, ...names] = process.argv.slice(2);
if (command === "set-superuser" && names.length === 1) {
  setSuperuser(names[0]);
} else if (command === "clean-tokens" && names.length === 0) {
  database.exec("DELETE FROM _revoked_refresh_tokens WHERE expires_at < unixepoch()");
} else {
  fail("Usage: set-superuser NAME, or clean-tokens");
}
