// Uses node-postgres as applications do. The PG* variables select the database.
const assert = require("assert/strict");
const { Pool } = require("pg");
const Cursor = require("pg-cursor");

const pool = new Pool({ max: 4 });

// At READ COMMITTED, PostgreSQL alone would lose some of these updates.
async function increment() {
  const client = await pool.connect();
  await client.query("BEGIN");
  const { rows } = await client.query({ name: "read", text: "SELECT stock FROM items WHERE id = $1", values: [1] });
  await client.query("UPDATE items SET stock = $1 WHERE id = 1", [rows[0].stock + 1]);
  await client.query("COMMIT");
  client.release();
}

async function main() {
  const results = await pool.query(`CREATE TABLE items (id serial PRIMARY KEY, stock int, details jsonb, tags text[]);
    INSERT INTO items (stock) SELECT 0 FROM generate_series(1, 24)`);
  assert.deepEqual(results.map((result) => result.command), ["CREATE", "INSERT"]);

  const item = { details: { size: [1, null] }, tags: ["ü", "a,b"] };
  const insert = "INSERT INTO items (details, tags) VALUES ($1, $2) RETURNING details, tags";
  assert.deepEqual((await pool.query(insert, Object.values(item))).rows, [item]);
  await assert.rejects(pool.query("INSERT INTO items VALUES ($1)", [1]), { code: "23505", constraint: "items_pkey" });

  await Promise.all(Array.from({ length: 12 }, increment));
  assert.deepEqual((await pool.query("SELECT stock FROM items WHERE id = 1")).rows, [{ stock: 12 }]);

  // A cursor sends Flush instead of Sync, outside a transaction block.
  const client = await pool.connect();
  const cursor = client.query(new Cursor("SELECT id FROM items WHERE id > $1 ORDER BY id", [0]));
  for (const last of [10, 20, 25]) assert.equal((await cursor.read(10)).at(-1).id, last);
  await cursor.close();
  assert.equal((await client.query({ text: "DELETE FROM items WHERE id > 20 RETURNING id", rows: 9 })).rowCount, 5);
  client.release();
  await pool.end();
}

main().then(() => console.log("done"));
