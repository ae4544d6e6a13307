//! The bearer token of a client, which follows changes of its file.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use purlin_http::http::HeaderValue;

use crate::error::Error;

pub(crate) struct Token {
    header: Mutex<HeaderValue>,
    file: Option<PathBuf>,
}

impl Token {
    pub(crate) fn fixed(token: &str) -> Result<Self, Error> {
        Ok(Self { header: Mutex::new(bearer(token)?), file: None })
    }

    pub(crate) fn from_file(path: &Path) -> Result<Self, Error> {
        Ok(Self { header: Mutex::new(read(path)?), file: Some(path.to_owned()) })
    }

    pub(crate) fn header(&self) -> HeaderValue {
        self.header.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reads the file again after a node has refused `refused`. Returns the token if it is another.
    pub(crate) fn replacement(&self, refused: &HeaderValue) -> Option<HeaderValue> {
        let header = read(self.file.as_ref()?).ok().filter(|header| header != refused)?;
        self.header.lock().unwrap_or_else(PoisonError::into_inner).clone_from(&header);
        Some(header)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").finish_non_exhaustive()
    }
}

fn bearer(token: &str) -> Result<HeaderValue, Error> {
    let token = token.trim();
    let header = HeaderValue::from_str(&format!("Bearer {token}")).ok();
    let mut header = header.filter(|_| !token.is_empty()).ok_or_else(|| {
        Error::Invalid("the token is empty or contains a control character".to_owned())
    })?;
    header.set_sensitive(true);
    Ok(header)
}

/// The error omits the path, because callers pass the token itself by mistake.
fn read(path: &Path) -> Result<HeaderValue, Error> {
    let unreadable =
        |why: &dyn fmt::Display| Error::Invalid(format!("cannot read the token file: {why}"));
    let bytes = std::fs::read(path).map_err(|error| unreadable(&error))?;
    let text = purlin_core::text::decode(&bytes).map_err(|error| unreadable(&error))?;
    bearer(text.lines().next().unwrap_or_default())
}
