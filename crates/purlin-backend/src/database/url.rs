//! Database URLs. No error or log line contains one.

use std::{env, fmt, fs, panic::AssertUnwindSafe, path::PathBuf, sync::Arc, time::Duration};

use purlin_host::{
    Host,
    config::{Problem, Settings},
};
use sqlx::{
    ConnectOptions as _,
    postgres::{PgConnectOptions, PgSslMode},
};
use tracing::subscriber::{NoSubscriber, with_default};

use super::{StoreTables, TIMEOUT, loss::LossCheck};
use crate::StoreError;

/// The accepted parameters. sqlx would log any other with its value, such as `Password`.
const PARAMETERS: &str = "application_name channel_binding connect_timeout dbname host hostaddr \
                          options password port sslcert sslkey sslmode sslrootcert \
                          statement-cache-capacity target_session_attrs user";

/// The URL of a PostgreSQL database. Its `Debug` form omits the URL.
#[derive(Clone)]
pub struct DatabaseUrl {
    text: String,
    file: Option<PathBuf>,
    /// The wrapper keeps the auto traits that this type was released with.
    loss_check: Option<Arc<AssertUnwindSafe<LossCheck>>>,
}

impl DatabaseUrl {
    /// Reads and checks the URL in the file that `key` names, unless one was given in code.
    #[doc(hidden)]
    pub fn from_settings(settings: &Settings, key: &str) -> Result<Option<Self>, Problem> {
        let Some(url) = settings.secret(key)?.map(Self::new) else { return Ok(None) };
        let url = match settings.path(key).filter(|_| !settings.secrets.0.contains_key(key)) {
            Some(path) => url.reread_from(path),
            None => url,
        };
        url.check().map_err(|error| settings.problem(key, format!("has an {error}")))?;
        Ok(Some(url))
    }

    /// Wraps `postgres://USER:PASSWORD@HOST:PORT/DATABASE`.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        Self { text: url.into(), file: None, loss_check: None }
    }

    /// Reads the URL from `file` for each new connection, so that a password can be rotated. While
    /// the file has no valid URL, the last valid one is used.
    #[must_use]
    pub fn reread_from(self, file: impl Into<PathBuf>) -> Self {
        Self { file: Some(file.into()), ..self }
    }

    /// Refuses connections if the database lacks the tables of `store` after a member has seen them.
    #[doc(hidden)]
    #[must_use]
    pub fn refusing_loss(self, host: &Host, store: StoreTables) -> Self {
        let check = AssertUnwindSafe(LossCheck::new(host, store));
        Self { loss_check: Some(Arc::new(check)), ..self }
    }

    /// Whether both URLs have one host, port, database and search path. That path can depend on the user.
    #[doc(hidden)]
    #[must_use]
    pub fn is_same_place(&self, other: &Self) -> bool {
        let place = |url: &Self| {
            let options = url.target().ok()?.options;
            let names =
                [Some(options.get_username()), options.get_database(), options.get_options()]
                    .map(|it| it.map(str::to_owned));
            Some((super::describe(&options), names))
        };
        place(self) == place(other)
    }

    pub(super) fn loss_check(&self) -> Option<Arc<AssertUnwindSafe<LossCheck>>> {
        self.loss_check.clone()
    }

    /// Checks the URL. Contacts no server.
    ///
    /// # Errors
    /// [`StoreError::Unusable`] if the URL is invalid.
    pub fn check(&self) -> Result<(), StoreError> {
        Target::parse(&self.text).map(drop)
    }

    /// Reads the file and parses the current URL. Blocks. Each result has its own TLS settings, so
    /// sqlx reads the certificate files again too.
    pub(super) fn reload(&mut self) -> Result<Target, StoreError> {
        // Reading a pipe again could block for ever.
        let bytes = self.file.as_ref().filter(|it| it.is_file()).and_then(|it| fs::read(it).ok());
        if let Some(text) = bytes.and_then(|bytes| purlin_core::text::decode(&bytes).ok()) {
            match Target::parse(&text) {
                Ok(target) => {
                    self.text = text;
                    return Ok(target);
                }
                Err(error) => tracing::warn!(%error, "using the previous URL of the URL file"),
            }
        }
        self.target()
    }

    pub(super) fn target(&self) -> Result<Target, StoreError> {
        Target::parse(&self.text)
    }
}

impl fmt::Debug for DatabaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DatabaseUrl").finish_non_exhaustive()
    }
}

/// Parses a database URL as the job store does. No error or log line contains the URL.
///
/// The result cannot express `connect_timeout` and `target_session_attrs`.
///
/// # Errors
/// [`StoreError::Unusable`] if the URL is invalid.
pub fn postgres_options(url: &str) -> Result<PgConnectOptions, StoreError> {
    Target::parse(url).map(|target| target.options)
}

/// A parsed URL.
pub(super) struct Target {
    pub(super) options: PgConnectOptions,
    pub(super) connect_timeout: Duration,
    pub(super) must_be_writable: bool,
}

impl Target {
    fn parse(url: &str) -> Result<Self, StoreError> {
        let malformed = || {
            invalid(
                "write postgres://USER:PASSWORD@HOST:PORT/DATABASE?sslmode=verify-full, and \
                 percent-encode special characters",
            )
        };
        let url = url.trim_start_matches('\u{feff}').trim();
        let (scheme, rest) = url.split_once("://").ok_or_else(malformed)?;
        // An unescaped delimiter would turn parts of the password into the port and the database.
        let is_split = rest.split_once(['/', '?', '#']).is_some_and(|(_, end)| end.contains('@'));
        if is_split || !matches!(&*scheme.to_lowercase(), "postgres" | "postgresql") {
            return Err(malformed());
        }
        let (address, pairs) = url.split_once('?').unwrap_or((url, ""));
        let parameters = Parameters::parse(pairs)?;
        let url = format!("{address}?{}", parameters.for_sqlx.join("&"));
        // sqlx logs a malformed line of the password file.
        let parsed = with_default(NoSubscriber::new(), || url.parse::<PgConnectOptions>());
        let options = parsed.map_err(|_may_quote_the_url| malformed())?;
        let name = options.get_application_name().unwrap_or("purlin").to_owned();
        let mode = parameters.ssl_mode(options.get_ssl_mode())?;
        // PgBouncer refuses `extra_float_digits`.
        let options = options.application_name(&name).ssl_mode(mode).extra_float_digits(None);
        Ok(Self {
            options: options.disable_statement_logging(),
            connect_timeout: parameters.connect_timeout.unwrap_or(TIMEOUT),
            must_be_writable: parameters.must_be_writable,
        })
    }
}

/// The parameters of libpq that sqlx lacks or interprets differently.
#[derive(Default)]
struct Parameters<'a> {
    for_sqlx: Vec<&'a str>,
    connect_timeout: Option<Duration>,
    must_be_writable: bool,
    has_root_file: bool,
    must_verify: bool,
}

impl<'a> Parameters<'a> {
    fn parse(pairs: &'a str) -> Result<Self, StoreError> {
        let mut found = Self::default();
        for (number, pair) in (1..).zip(pairs.split_terminator('&')) {
            match pair.split_once('=').unwrap_or((pair, "")) {
                ("channel_binding", "disable" | "prefer") | ("target_session_attrs", "any") => {}
                // sqlx has no channel binding. A verified certificate excludes an interceptor too.
                ("channel_binding", "require") | ("sslrootcert", "system") => {
                    found.must_verify = true;
                }
                ("channel_binding", _) => {
                    return Err(invalid("channel_binding must be disable, prefer or require"));
                }
                ("target_session_attrs", "read-write" | "primary") => found.must_be_writable = true,
                ("target_session_attrs", _) => {
                    return Err(invalid("target_session_attrs must be any, read-write or primary"));
                }
                ("connect_timeout", value) => {
                    let seconds = value.parse::<u16>().ok();
                    let seconds = seconds
                        .ok_or_else(|| invalid("connect_timeout must be a number of seconds"))?;
                    found.connect_timeout =
                        (seconds > 0).then(|| Duration::from_secs(seconds.into()));
                }
                (name, _) if PARAMETERS.split(' ').any(|known| known == name) => {
                    found.has_root_file |= name == "sslrootcert";
                    found.for_sqlx.push(pair);
                }
                _ => {
                    return Err(invalid(&format!(
                        "parameter {number} is not one of: {PARAMETERS}"
                    )));
                }
            }
        }
        Ok(found)
    }

    /// Returns a mode in which sqlx accepts no impostor that libpq would refuse.
    fn ssl_mode(&self, written: PgSslMode) -> Result<PgSslMode, StoreError> {
        let has_root_file = self.has_root_file || env::var_os("PGSSLROOTCERT").is_some();
        match written {
            PgSslMode::Disable if self.must_verify => Err(invalid(
                "channel_binding=require and sslrootcert=system need TLS: write sslmode=verify-full",
            )),
            _ if self.must_verify => Ok(PgSslMode::VerifyFull),
            PgSslMode::Require if has_root_file => Err(invalid(
                "sslmode=require would not check the certificate against sslrootcert: write \
                 sslmode=verify-full",
            )),
            // sqlx adds the root file to the system's authorities.
            PgSslMode::VerifyCa => Err(invalid(
                "sslmode=verify-ca would accept any publicly issued certificate: write \
                 sslmode=verify-full",
            )),
            // With `allow`, sqlx never uses TLS, even if the server demands it.
            PgSslMode::Allow => Ok(PgSslMode::Prefer),
            mode => Ok(mode),
        }
    }
}

fn invalid(remedy: &str) -> StoreError {
    StoreError::Unusable(format!("invalid database URL: {remedy}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(parameters: &str) -> Result<Target, StoreError> {
        Target::parse(&format!("postgres://app:secret@db/app?{parameters}"))
    }

    #[test]
    fn an_invalid_url_is_refused_without_its_password() {
        for url in [
            "host=db password=secret",
            "mysql://app:secret@db/app",
            "postgres://app:secret/app",
            "postgres://app:12/secret@db/app",
            "postgres://app:12#secret@db/app",
            "postgres://db/app?Password=secret",
            "postgres://db/app?password=a&secret",
            "postgres://db/app?sslmode=require;password=secret",
            "postgres://db/app?connect_timeout=secret",
            "postgres://db/app?channel_binding=secret",
            "postgres://db/app?target_session_attrs=secret",
        ] {
            let error = postgres_options(url).unwrap_err().to_string();
            assert!(
                error.starts_with("invalid database URL") && !error.contains("secret"),
                "{url}"
            );
        }
    }

    #[test]
    fn a_url_may_have_a_byte_order_mark_and_a_line_end() {
        let url = "\u{feff}postgresql://app:secret@db:6000/app?sslmode=require\r\n";
        let options = postgres_options(url).unwrap();
        assert_eq!((options.get_host(), options.get_port()), ("db", 6000));
    }

    #[test]
    fn a_mode_that_would_verify_less_than_libpq_is_refused() {
        for parameters in [
            "sslmode=require&sslrootcert=ca.pem",
            "sslmode=verify-ca&sslrootcert=ca.pem",
            "sslmode=disable&channel_binding=require",
        ] {
            let error = with(parameters).err().unwrap().to_string();
            assert!(error.contains("write sslmode=verify-full"), "{parameters}");
        }
    }

    #[test]
    fn the_parameters_of_libpq_take_effect() {
        for parameters in ["sslmode=require&channel_binding=require", "sslrootcert=system"] {
            let mode = with(parameters).unwrap().options.get_ssl_mode();
            assert!(matches!(mode, PgSslMode::VerifyFull), "{parameters}");
        }
        let target = with("sslmode=allow&connect_timeout=3&target_session_attrs=primary").unwrap();
        assert!(matches!(target.options.get_ssl_mode(), PgSslMode::Prefer));
        assert_eq!((target.connect_timeout.as_secs(), target.must_be_writable), (3, true));
    }

    #[test]
    fn the_last_valid_url_outlasts_a_damaged_or_missing_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut url = DatabaseUrl::new("postgres://first@db/app").reread_from(file.path());
        for (text, user) in [("", "first"), ("postgres://next@db/app\n", "next"), ("post", "next")]
        {
            fs::write(&file, text).unwrap();
            assert_eq!(url.reload().unwrap().options.get_username(), user);
        }
        drop(file);
        assert_eq!(url.reload().unwrap().options.get_username(), "next");
    }
}
