CREATE TABLE purlin_outbox (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    -- A JSON object, such as {"kind": "mailer.receipt", "args": {"order": 7}}.
    job text NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now(),
    -- The sequence number under which the row is being imported.
    import bigint,
    -- Why the row was not enqueued. Set it to NULL to try again.
    error text
);

CREATE INDEX ON purlin_outbox (import) WHERE import IS NOT NULL;
CREATE INDEX ON purlin_outbox (id) WHERE error IS NOT NULL;
CREATE SEQUENCE purlin_outbox_imports;
