//! Commands and HTTP calls as jobs and workflow steps, defined in TOML.
