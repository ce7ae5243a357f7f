CREATE TABLE orders (
    id serial PRIMARY KEY,
    customer uuid NOT NULL,
    item text NOT NULL,
    placed timestamptz NOT NULL DEFAULT now(),
    invoice text
);
