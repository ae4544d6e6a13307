CREATE TABLE purlin_event_scopes (
    name text COLLATE "C" PRIMARY KEY,
    -- The head is at least this position, although its event may have been removed.
    head_min bigint NOT NULL DEFAULT 0
);

CREATE TABLE purlin_events (
    scope text COLLATE "C" NOT NULL,
    position bigint NOT NULL,
    id text COLLATE "C" NOT NULL,
    stream text COLLATE "C",
    version bigint,
    type text COLLATE "C" NOT NULL,
    schema bigint NOT NULL,
    tags text[] NOT NULL,
    -- Data that is not UTF-8, or contains NUL, is in data_bytes instead.
    data text,
    data_bytes bytea,
    metadata text,
    causation text COLLATE "C",
    correlation text COLLATE "C",
    trace text,
    subject text,
    at timestamptz NOT NULL,
    PRIMARY KEY (scope, position),
    -- With the scope first, the planner could choose this index to scan a scope.
    UNIQUE (id, scope)
);
CREATE INDEX ON purlin_events (stream, scope, position) WHERE stream IS NOT NULL;
CREATE INDEX ON purlin_events (type, scope, position);
CREATE INDEX ON purlin_events (causation, scope, position) WHERE causation IS NOT NULL;
CREATE INDEX ON purlin_events (correlation, scope, position) WHERE correlation IS NOT NULL;
-- Each check of a condition would scan the list of pending entries.
CREATE INDEX ON purlin_events USING gin (tags) WITH (fastupdate = off);

CREATE TABLE purlin_event_streams (
    scope text COLLATE "C" NOT NULL,
    name text COLLATE "C" NOT NULL,
    version bigint NOT NULL,
    events bigint NOT NULL,
    is_deleted boolean NOT NULL DEFAULT false,
    PRIMARY KEY (scope, name)
);

CREATE TABLE purlin_event_records (
    scope text COLLATE "C" NOT NULL,
    key bytea NOT NULL,
    version bigint GENERATED ALWAYS AS IDENTITY,
    value bytea NOT NULL,
    PRIMARY KEY (scope, key)
);
