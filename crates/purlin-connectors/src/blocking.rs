//! Reads the small files that hold credentials.

use std::{fmt, fs, path::Path};

use purlin_pipeline_engine::Failure;

/// The size of a file with a URL, credentials or certificates, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Runs `work`, which reads files, outside the runtime's workers.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, Failure> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(Failure::unavailable)?.map_err(Failure::unavailable)
}

/// Reads a small text file. Blocks.
pub(crate) fn read(path: &Path) -> Result<String, String> {
    let failed = |why: &dyn fmt::Display| format!("cannot read {}: {why}", path.display());
    let metadata = fs::metadata(path).map_err(|why| failed(&why))?;
    // Reading a pipe could block for ever.
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Err(failed(&format!("not a regular file of at most {FILE_BYTES_MAX} bytes")));
    }
    let bytes = fs::read(path).map_err(|why| failed(&why))?;
    purlin_core::text::decode(&bytes).map_err(|why| failed(&why))
}
