-- A database with most kinds of object that an application has.
CREATE EXTENSION citext;
CREATE SCHEMA archive;
CREATE TYPE status AS ENUM ('open', 'paid');
ALTER TYPE status ADD VALUE 'sent' BEFORE 'paid';
CREATE TYPE address AS (street text, city text);
CREATE DOMAIN price AS numeric(8, 2) CHECK (VALUE >= 0);
CREATE TABLE customers (id serial PRIMARY KEY, obsolete int, mail citext UNIQUE, home address, tags text[], photo bytea);
ALTER TABLE customers DROP obsolete;
CREATE TABLE orders (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer int NOT NULL REFERENCES customers ON DELETE CASCADE DEFERRABLE,
    status status DEFAULT 'open',
    net price,
    gross numeric GENERATED ALWAYS AS (net * 1.2) STORED,
    details jsonb,
    lottery float8 DEFAULT random()
);
CREATE INDEX ON orders USING gin (details);
CREATE INDEX CONCURRENTLY ON orders (abs(net)) WHERE status = 'open';
CREATE STATISTICS orders_statistics ON customer, status FROM orders;
CREATE TABLE archive.events (id bigint, day date) PARTITION BY RANGE (day);
CREATE TABLE archive.early PARTITION OF archive.events FOR VALUES FROM (MINVALUE) TO ('2020-01-10');
CREATE TABLE archive.late PARTITION OF archive.events DEFAULT;
CREATE INDEX ON archive.events (day);
CREATE FUNCTION log_order() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO archive.events VALUES (NEW.id, date '2020-01-01' + NEW.id::int);
    RETURN NEW;
END $$;
CREATE TRIGGER log_order AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION log_order();
INSERT INTO customers (mail, home, tags, photo)
VALUES ('Zoë@example.org', ('1 "Main" St', NULL), '{a,"b c"}', '\x00ff'), (E'tab\tand\nline', NULL, '{}', NULL);
INSERT INTO orders (customer, net, details, lottery)
SELECT 1 + n % 2, n / 4.0, jsonb_build_object('n', n), 1.0 / n FROM generate_series(1, 300) n;
ALTER TABLE orders ADD note text DEFAULT 'none';
CREATE VIEW open_orders AS SELECT id, net FROM orders WHERE status = 'open';
CREATE MATERIALIZED VIEW totals AS SELECT customer, sum(net) FROM orders GROUP BY 1;
ALTER TABLE orders ENABLE ROW LEVEL SECURITY;
CREATE POLICY only_paid ON orders USING (status = 'paid');
GRANT SELECT (id, net) ON orders TO PUBLIC;
ALTER DEFAULT PRIVILEGES IN SCHEMA archive GRANT SELECT ON TABLES TO PUBLIC;
COMMENT ON COLUMN orders.net IS 'without tax';
