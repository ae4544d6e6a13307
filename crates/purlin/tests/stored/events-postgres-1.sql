CREATE TABLE public.purlin_event_records (
    scope text NOT NULL COLLATE pg_catalog."C",
    key bytea NOT NULL,
    version bigint NOT NULL,
    value bytea NOT NULL
);
ALTER TABLE public.purlin_event_records ALTER COLUMN version ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME public.purlin_event_records_version_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
CREATE TABLE public.purlin_event_scopes (
    name text NOT NULL COLLATE pg_catalog."C",
    head_min bigint DEFAULT 0 NOT NULL
);
CREATE TABLE public.purlin_event_streams (
    scope text NOT NULL COLLATE pg_catalog."C",
    name text NOT NULL COLLATE pg_catalog."C",
    version bigint NOT NULL,
    events bigint NOT NULL,
    is_deleted boolean DEFAULT false NOT NULL
);
CREATE TABLE public.purlin_events (
    scope text NOT NULL COLLATE pg_catalog."C",
    "position" bigint NOT NULL,
    id text NOT NULL COLLATE pg_catalog."C",
    stream text COLLATE pg_catalog."C",
    version bigint,
    type text NOT NULL COLLATE pg_catalog."C",
    schema bigint NOT NULL,
    tags text[] NOT NULL,
    data text,
    data_bytes bytea,
    metadata text,
    causation text COLLATE pg_catalog."C",
    correlation text COLLATE pg_catalog."C",
    trace text,
    subject text,
    at timestamp with time zone NOT NULL
);
CREATE TABLE public.purlin_formats (
    name text NOT NULL,
    format integer NOT NULL,
    id text DEFAULT gen_random_uuid() NOT NULL
);
CREATE SEQUENCE public.purlin_scope_default
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    MAXVALUE 281474976710655
    CACHE 1;
INSERT INTO public.purlin_event_records OVERRIDING SYSTEM VALUE VALUES ('default', '\x6b2f616461', 1, '\x13c596757d74e996f0524a295c58fef2930a4a3e8b54fd75e5f0dffb055ca6fd');
INSERT INTO public.purlin_event_records OVERRIDING SYSTEM VALUE VALUES ('default', '\x732f6d61696c65722f', 2, '\x7b22646566696e6974696f6e223a7b226e616d65223a226d61696c6572222c227175657279223a5b7b227479706573223a5b5d2c2274616773223a5b22726564225d2c2273747265616d223a6e756c6c2c22707265666978223a6e756c6c2c22636175736174696f6e223a6e756c6c2c22636f7272656c6174696f6e223a6e756c6c7d5d2c226c616e6573223a312c226c616e655f746167223a6e756c6c2c226261746368223a312c227472696573223a31302c226f6e5f6661696c757265223a227061726b222c2261636b5f77697468696e5f6d73223a33303030302c226166746572223a307d2c22646561645f6c657474657273223a302c22746f6b656e5f62617365223a307d');
INSERT INTO public.purlin_event_records OVERRIDING SYSTEM VALUE VALUES ('default', '\x732f6d61696c65722f3030', 7, '\x7b22706f736974696f6e223a312c2268616e646c6564223a312c227265706c6179223a5b5d2c22636c61696d223a6e756c6c2c226c696d6974223a6e756c6c2c226661696c757265223a6e756c6c7d');
INSERT INTO public.purlin_event_scopes VALUES ('default', 4);
INSERT INTO public.purlin_event_streams VALUES ('default', 'a', 2, 2, false);
INSERT INTO public.purlin_event_streams VALUES ('default', 'b', 1, 1, false);
INSERT INTO public.purlin_event_streams VALUES ('default', 'gone', 1, 0, true);
INSERT INTO public.purlin_events VALUES ('default', 1, 'first', 'a', 1, 'Noted', 1, '{red}', '1', NULL, NULL, NULL, NULL, NULL, NULL, '2026-12-26 19:35:53.362+00');
INSERT INTO public.purlin_events VALUES ('default', 2, '8f983ac9-7a18-8d91-8000-000000000002', 'a', 2, 'Noted', 1, '{red}', '2', NULL, NULL, 'first', NULL, NULL, NULL, '2026-12-26 19:35:53.427+00');
INSERT INTO public.purlin_events VALUES ('default', 3, '81d368ab-f616-8e16-8000-000000000003', 'b', 1, 'Noted', 1, '{}', NULL, '\x0119b09819eac715519310e2ed7b92a22095dfcfa73a12e191f07de975077e820591', NULL, NULL, NULL, NULL, 'ada', '2026-12-26 19:35:53.517+00');
INSERT INTO public.purlin_formats VALUES ('purlin_events', 1, '7e7545de-9395-4eac-9f77-bdb4128ffb3a');
SELECT pg_catalog.setval('public.purlin_event_records_version_seq', 7, true);
SELECT pg_catalog.setval('public.purlin_scope_default', 4, true);
ALTER TABLE ONLY public.purlin_event_records
    ADD CONSTRAINT purlin_event_records_pkey PRIMARY KEY (scope, key);
ALTER TABLE ONLY public.purlin_event_scopes
    ADD CONSTRAINT purlin_event_scopes_pkey PRIMARY KEY (name);
ALTER TABLE ONLY public.purlin_event_streams
    ADD CONSTRAINT purlin_event_streams_pkey PRIMARY KEY (scope, name);
ALTER TABLE ONLY public.purlin_events
    ADD CONSTRAINT purlin_events_id_scope_key UNIQUE (id, scope);
ALTER TABLE ONLY public.purlin_events
    ADD CONSTRAINT purlin_events_pkey PRIMARY KEY (scope, "position");
ALTER TABLE ONLY public.purlin_formats
    ADD CONSTRAINT purlin_formats_pkey PRIMARY KEY (name);
CREATE INDEX purlin_events_causation_scope_position_idx ON public.purlin_events USING btree (causation, scope, "position") WHERE (causation IS NOT NULL);
CREATE INDEX purlin_events_correlation_scope_position_idx ON public.purlin_events USING btree (correlation, scope, "position") WHERE (correlation IS NOT NULL);
CREATE INDEX purlin_events_stream_scope_position_idx ON public.purlin_events USING btree (stream, scope, "position") WHERE (stream IS NOT NULL);
CREATE INDEX purlin_events_tags_idx ON public.purlin_events USING gin (tags) WITH (fastupdate=off);
CREATE INDEX purlin_events_type_scope_position_idx ON public.purlin_events USING btree (type, scope, "position");
