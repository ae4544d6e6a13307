//! A test that fails when a change of your types is unsafe in a rolling deploy or its rollback.
//!
//! ```no_run
//! # mod purlin { pub use purlin_process::deploy; }
//! use purlin::deploy::{self, Shape};
//!
//! #[derive(serde::Deserialize)]
//! struct Cart { items: Vec<u64> }
//!
//! deploy::check("tests/shapes.txt", [Shape::json::<Cart>("cart")]);
//! ```
//!
//! It guards what no node can check: JSON and postcard have no description of the type that wrote them.

mod outline;
mod record;
mod rules;
#[cfg(test)]
mod tests;

use std::{fs, io, path::Path};

use serde::de::DeserializeOwned;

use self::record::{Record, Section};
use crate::{
    Handle,
    remote::{MessageVisitor, RemoteMessage, RemoteServer},
};

/// The fields and variants of a type, and how its values are stored or sent.
#[derive(Debug, Clone)]
#[must_use]
pub struct Shape(Vec<(String, Section)>);

/// Decides which edits keep the meaning of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Encoding {
    Message,
    Json,
    Postcard,
}

impl Shape {
    /// Describes the arguments and replies of all methods of a `#[purlin::server]`.
    pub fn server<S: RemoteServer>() -> Self {
        struct Method(String);

        impl<S: RemoteServer> MessageVisitor<S> for Method {
            type Output = [Shape; 2];

            fn visit<M: RemoteMessage>(self) -> Self::Output
            where
                S: Handle<M>,
            {
                let reply = format!("reply of {}", self.0);
                [Shape::message::<M>(&self.0), Shape::message::<M::Reply>(&reply)]
            }
        }

        let select = |name| S::select(name, Method(format!("{}::{name}", S::KIND))).ok();
        Self(S::METHODS.iter().copied().filter_map(select).flatten().flat_map(|it| it.0).collect())
    }

    /// Describes the value of a typed topic, a handoff state, or a call between cells.
    pub fn message<T: DeserializeOwned>(name: &str) -> Self {
        Self::of::<T>(name, Encoding::Message)
    }

    /// Describes a type that is stored as JSON, such as the arguments or the result of a job, an aggregate or a cache's value.
    pub fn json<T: DeserializeOwned>(name: &str) -> Self {
        Self::of::<T>(name, Encoding::Json)
    }

    /// Describes a type that is read by position: the arguments of a child that release 0.1.2 has started.
    pub fn postcard<T: DeserializeOwned>(name: &str) -> Self {
        Self::of::<T>(name, Encoding::Postcard)
    }

    /// Sets the version that converts or discards earlier values, such as `STATE_VERSION`. A higher one permits any
    /// change. The default is 1.
    pub fn version(mut self, version: u32) -> Self {
        self.0.iter_mut().for_each(|(_, section)| section.version = version);
        self
    }

    /// Adds a fact that no version may change, such as the fields of a key.
    #[doc(hidden)]
    pub fn fixed(mut self, name: &str, value: &str) -> Self {
        let mut section = Section { encoding: Encoding::Json, version: 1, lines: Vec::new() };
        section.lines.push((".".to_owned(), value.escape_debug().to_string()));
        self.0.push((name.escape_debug().to_string(), section));
        self
    }

    fn of<T: DeserializeOwned>(name: &str, encoding: Encoding) -> Self {
        let lines = outline::of(&crate::shape::probe::shape_of::<T>().0, encoding);
        Self(vec![(name.escape_debug().to_string(), Section { encoding, version: 1, lines })])
    }
}

/// Compares `shapes` with those in `file`, and records them there if each change is safe. Commit that file.
///
/// # Panics
/// A change is unsafe, and the message names the field and the remedy. With the environment variable `CI`, also if
/// the file lacks a safe change, because the next one would not be compared with it.
#[track_caller]
pub fn check(file: impl AsRef<Path>, shapes: impl IntoIterator<Item = Shape>) {
    let (file, is_ci) = (file.as_ref(), std::env::var_os("CI").is_some_and(|it| !it.is_empty()));
    let fault = update(file, Vec::from_iter(shapes), !is_ci).err();
    assert!(fault.is_none(), "{}: {}", file.display(), fault.unwrap_or_default());
}

fn update(file: &Path, shapes: Vec<Shape>, may_write: bool) -> Result<(), String> {
    let new = Record::new(shapes.into_iter().flat_map(|it| it.0))?;
    let old = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Record::default(),
        text => text.map_err(|error| error.to_string())?.parse()?,
    };
    let faults = rules::unsafe_changes(&old, &new);
    if !faults.is_empty() {
        return Err(format!(
            "these changes are unsafe:\n  {}\nIf no running release and no stored value has the former shape, delete \
             its section from the file.",
            faults.join("\n  ")
        ));
    } else if old == new {
        return Ok(());
    } else if !may_write {
        return Err(
            "it is out of date: run this test without CI set, and commit the file".to_owned()
        );
    }
    let created = file.parent().map_or(Ok(()), fs::create_dir_all);
    created.and_then(|()| fs::write(file, new.to_string())).map_err(|error| error.to_string())
}
