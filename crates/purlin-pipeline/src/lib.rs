//! Pipelines on a node.

pub use purlin_pipeline_engine::*;
