//! Drives a headless Chromium in tests of web pages.
//!
//! Fetching a page does not run its scripts. With this crate a test uses the page as a person
//! would: it waits for content, clicks, types and takes screenshots. The browser is controlled
//! through its debugging pipe, so no free port or separate driver is needed.
//!
//! Needs `chromium` on the path. Without it, [`Browser::start`] returns an error and the test
//! skips. If `cargo xtask test` found or installed Chromium, it sets [`REQUIRED`], and the test
//! fails instead of skipping.
//!
//! # Source
//! The Chrome DevTools Protocol, <https://chromedevtools.github.io/devtools-protocol/>.

use std::{
    fmt, fs,
    io::{BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Child, ChildStdin, Command, Stdio},
    sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tempfile::TempDir;

mod deprecated;

/// The environment variable that `cargo xtask test` sets to make a missing browser a failure.
pub const REQUIRED: &str = "PURLIN_BROWSER_REQUIRED";

/// The timeout of every wait. It is generous because loaded machines are slow.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which a condition is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A browser process with a temporary profile. Dropping it kills the process.
pub struct Browser {
    child: Child,
    pipe: Arc<Pipe>,
    _profile: TempDir,
}

impl fmt::Debug for Browser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Browser").field("process", &self.child.id()).finish_non_exhaustive()
    }
}

/// The error returned when Chromium is not available.
#[derive(Debug)]
pub struct NoBrowser(String);

impl fmt::Display for NoBrowser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for NoBrowser {}

/// The DevTools connection to the browser.
struct Pipe {
    stdin: Mutex<ChildStdin>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    next: u64,
    /// Pending requests: each id with the channel for its reply.
    waiting: Vec<(u64, Sender<Value>)>,
    /// Errors reported by pages, each with its session id.
    errors: Vec<(String, String)>,
}

impl Browser {
    /// Starts a headless Chromium.
    ///
    /// # Errors
    /// [`NoBrowser`] if `chromium` cannot be run on this machine.
    ///
    /// # Panics
    /// If Chromium is missing while [`REQUIRED`] is set, or is installed but fails to start.
    pub fn start() -> Result<Self, NoBrowser> {
        let found = Command::new("chromium").arg("--version").output();
        if !found.is_ok_and(|output| output.status.success()) {
            let why = "cannot run `chromium`: install the package chromium".to_owned();
            assert!(std::env::var_os(REQUIRED).is_none(), "{why} ({REQUIRED} is set)");
            return Err(NoBrowser(why));
        }
        let profile = tempfile::tempdir().expect("a temporary directory can be made");
        // Chromium uses descriptors 3 and 4 for the pipe. A shell sets them up without unsafe code.
        let mut child = Command::new("sh")
            .args(["-c", "exec chromium \"$@\" 3<&0 4>&1 </dev/null >/dev/null", "sh"])
            .args(["--headless=new", "--remote-debugging-pipe", "--no-first-run"])
            // Tests may run as root in containers with a small /dev/shm. They load only their own
            // pages, so the sandbox is not needed.
            .args(["--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu"])
            .args(["--disable-background-networking", "--disable-component-update"])
            .args(["--hide-scrollbars", "--mute-audio", "--lang=en"])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .arg("about:blank")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("a shell can be started");
        let stdin = child.stdin.take().expect("stdin was piped above");
        let stdout = child.stdout.take().expect("stdout was piped above");
        let pipe = Arc::new(Pipe { stdin: Mutex::new(stdin), state: Mutex::default() });
        let reader = Arc::clone(&pipe);
        thread::spawn(move || {
            for message in BufReader::new(stdout).split(0).map_while(Result::ok) {
                if let Ok(message) = serde_json::from_slice(&message) {
                    reader.dispatch(message);
                }
            }
            // The pipe is closed. Dropping the senders fails all pending requests.
            lock(&reader.state).waiting.clear();
        });
        let browser = Self { child, pipe, _profile: profile };
        browser.pipe.call(None, "Browser.getVersion", &json!({}));
        Ok(browser)
    }

    /// Opens `url` in a new page and waits until it is loaded.
    ///
    /// # Panics
    /// If `url` cannot be loaded.
    #[must_use]
    pub fn open(&self, url: &str) -> Page {
        let target = self.pipe.call(None, "Target.createTarget", &json!({"url": "about:blank"}));
        let target = target["targetId"].as_str().expect("a new target has an id").to_owned();
        let attach = json!({"targetId": target, "flatten": true});
        let session = self.pipe.call(None, "Target.attachToTarget", &attach);
        let session = session["sessionId"].as_str().expect("a session has an id").to_owned();
        let page = Page { pipe: Arc::clone(&self.pipe), session };
        for domain in ["Page", "Runtime", "Log"] {
            page.call(&format!("{domain}.enable"), &json!({}));
        }
        page.navigate(url);
        page
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Its child processes exit with it. Errors are ignored because it may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

impl Pipe {
    fn dispatch(&self, message: Value) {
        let mut state = lock(&self.state);
        if let Some(id) = message["id"].as_u64() {
            if let Some(at) = state.waiting.iter().position(|(waiting, _)| *waiting == id) {
                let (_, sender) = state.waiting.swap_remove(at);
                // The caller may have timed out and dropped the receiver.
                drop(sender.send(message));
            }
            return;
        }
        let params = &message["params"];
        let error = match message["method"].as_str() {
            Some("Runtime.exceptionThrown") => {
                let details = &params["exceptionDetails"];
                let text = details["exception"]["description"].as_str();
                text.or_else(|| details["text"].as_str()).map(str::to_owned)
            }
            Some("Runtime.consoleAPICalled") if params["type"] == "error" => {
                Some(params["args"].to_string())
            }
            Some("Log.entryAdded") if params["entry"]["level"] == "error" => {
                let entry = &params["entry"];
                Some(format!("{} {}", entry["text"], entry["url"]))
            }
            _ => None,
        };
        if let Some(error) = error {
            let session = message["sessionId"].as_str().unwrap_or_default().to_owned();
            state.errors.push((session, error));
        }
    }

    fn call(&self, session: Option<&str>, method: &str, params: &Value) -> Value {
        let response = self.request(session, method, params);
        let mut response = response.unwrap_or_else(|why| panic!("{method}: {why}"));
        assert!(response["error"].is_null(), "{method}: {}", response["error"]);
        response["result"].take()
    }

    fn request(
        &self,
        session: Option<&str>,
        method: &str,
        params: &Value,
    ) -> Result<Value, String> {
        let (sender, receiver): (_, Receiver<Value>) = channel();
        let id = {
            let mut state = lock(&self.state);
            state.next += 1;
            let id = state.next;
            state.waiting.push((id, sender));
            id
        };
        let mut message = json!({"id": id, "method": method, "params": params});
        if let Some(session) = session {
            message["sessionId"] = json!(session);
        }
        let mut bytes = message.to_string().into_bytes();
        bytes.push(0);
        let mut stdin = lock(&self.stdin);
        stdin.write_all(&bytes).map_err(|error| format!("the browser has exited: {error}"))?;
        drop(stdin);
        receiver.recv_timeout(TIMEOUT).map_err(|error| match error {
            RecvTimeoutError::Timeout => format!("no response within {TIMEOUT:?}"),
            RecvTimeoutError::Disconnected => "the browser has exited".to_owned(),
        })
    }
}

/// A page in a browser.
pub struct Page {
    pipe: Arc<Pipe>,
    session: String,
}

impl fmt::Debug for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Page").field("session", &self.session).finish_non_exhaustive()
    }
}

impl Page {
    fn call(&self, method: &str, params: &Value) -> Value {
        self.pipe.call(Some(&self.session), method, params)
    }

    /// Makes this page accept any server certificate, such as one from a test's own authority.
    pub fn accept_any_certificate(&self) {
        self.call("Security.setIgnoreCertificateErrors", &json!({"ignore": true}));
    }

    /// Navigates to `url` and waits until it is loaded.
    ///
    /// # Panics
    /// If `url` cannot be loaded.
    pub fn navigate(&self, url: &str) {
        let navigation = self.call("Page.navigate", &json!({"url": url}));
        assert!(navigation["errorText"].is_null(), "{url}: {}", navigation["errorText"]);
        self.until(&format!("{url} is loaded"), "document.readyState === 'complete'");
    }

    /// Evaluates the JavaScript expression `script` and returns its value. A promise is awaited.
    ///
    /// # Panics
    /// If the expression throws.
    #[must_use]
    pub fn eval(&self, script: &str) -> Value {
        self.try_eval(script).unwrap_or_else(|why| panic!("{script}: {why}"))
    }

    /// Like [`Page::eval`], but returns an error if the page navigated during the evaluation.
    fn try_eval(&self, script: &str) -> Result<Value, String> {
        let params = json!({"expression": script, "awaitPromise": true, "returnByValue": true});
        let response = self.pipe.request(Some(&self.session), "Runtime.evaluate", &params);
        let mut response = response.unwrap_or_else(|why| panic!("{script}: {why}"));
        if !response["error"].is_null() {
            return Err(response["error"].to_string());
        }
        let mut done = response["result"].take();
        let thrown = &done["exceptionDetails"];
        assert!(thrown.is_null(), "{script}: {}", thrown["exception"]["description"]);
        Ok(done["result"]["value"].take())
    }

    /// Waits up to a minute for the expression `script` to be true.
    ///
    /// # Panics
    /// On timeout. The message includes the text of the page.
    pub fn until(&self, what: &str, script: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while self.try_eval(&format!("Boolean({script})")) != Ok(json!(true)) {
            assert!(
                Instant::now() < deadline,
                "timed out waiting until {what}; page text:\n{}\npage errors: {:?}",
                self.text(),
                self.errors()
            );
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until the element matching `selector` contains `text`.
    ///
    /// # Panics
    /// If that does not happen within a minute.
    pub fn wait_for_text(&self, selector: &str, text: &str) {
        self.until(&format!("{selector} contains {text:?}"), &contains_text_script(selector, text));
    }

    /// Whether the element matching `selector` contains `text` now.
    #[must_use]
    pub fn shows(&self, selector: &str, text: &str) -> bool {
        self.try_eval(&contains_text_script(selector, text)) == Ok(json!(true))
    }

    /// Waits until the element matching `selector` is absent or does not contain `text`.
    ///
    /// # Panics
    /// If that does not happen within a minute.
    pub fn wait_for_no_text(&self, selector: &str, text: &str) {
        let script = format!("!({})", contains_text_script(selector, text));
        self.until(&format!("{selector} no longer contains {text:?}"), &script);
    }

    /// Waits for the element matching `selector` and clicks it.
    ///
    /// # Panics
    /// If the element does not appear within a minute.
    pub fn click(&self, selector: &str) {
        let found = format!("document.querySelector({})", json!(selector));
        self.until(&format!("{selector} exists"), &found);
        drop(self.eval(&format!("{found}.click()")));
    }

    /// Types `text` into the element matching `selector`, replacing its content.
    ///
    /// # Panics
    /// If the element does not appear within a minute.
    pub fn type_text(&self, selector: &str, text: &str) {
        let found = format!("document.querySelector({})", json!(selector));
        self.until(&format!("{selector} exists"), &found);
        drop(self.eval(&format!("{{ const it = {found}; it.focus(); it.select?.(); }}")));
        self.call("Input.insertText", &json!({"text": text}));
    }

    /// Presses Enter in the focused element.
    pub fn enter(&self) {
        for kind in ["keyDown", "keyUp"] {
            let key = json!({
                "type": kind, "key": "Enter", "code": "Enter", "text": "\r",
                "windowsVirtualKeyCode": 13,
            });
            self.call("Input.dispatchKeyEvent", &key);
        }
    }

    /// Presses a key that is named as in `KeyboardEvent.key`, such as `ArrowDown`. It types no text.
    pub fn press(&self, key: &str) {
        for kind in ["keyDown", "keyUp"] {
            self.call("Input.dispatchKeyEvent", &json!({"type": kind, "key": key}));
        }
    }

    /// Returns the visible text of the page.
    #[must_use]
    pub fn text(&self) -> String {
        let text = self.eval("document.body?.innerText ?? ''");
        text.as_str().unwrap_or_default().to_owned()
    }

    /// Returns the page's errors so far: exceptions, console errors and failed loads.
    #[must_use]
    pub fn errors(&self) -> Vec<String> {
        let state = lock(&self.pipe.state);
        let mine = state.errors.iter().filter(|(session, _)| *session == self.session);
        mine.map(|(_, error)| error.clone()).collect()
    }

    /// Sets the viewport size and selects the dark or light colour scheme.
    pub fn set_viewport(&self, width: u32, height: u32, dark: bool) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", &size);
        let scheme = if dark { "dark" } else { "light" };
        let features = json!({"features": [
            {"name": "prefers-color-scheme", "value": scheme},
            {"name": "prefers-reduced-motion", "value": "reduce"},
        ]});
        self.call("Emulation.setEmulatedMedia", &features);
    }

    /// Whether the page fits the viewport's width and no table cell overflows.
    #[must_use]
    pub fn fits(&self) -> bool {
        let script = "document.documentElement.scrollWidth <= innerWidth && \
            [...document.querySelectorAll('td')].every((cell) => cell.scrollWidth <= cell.clientWidth + 1)";
        self.eval(script) == json!(true)
    }

    /// Saves a screenshot of the whole page to the PNG file `path`.
    ///
    /// # Panics
    /// When the file cannot be written.
    pub fn screenshot(&self, path: &Path) {
        let shot = self.call(
            "Page.captureScreenshot",
            &json!({"format": "png", "captureBeyondViewport": true}),
        );
        let bytes = base64(shot["data"].as_str().unwrap_or_default());
        fs::write(path, bytes).expect("the screenshot can be written");
    }
}

/// Builds an expression that is true if the element matching `selector` contains `text`.
fn contains_text_script(selector: &str, text: &str) -> String {
    let found = format!("document.querySelector({})", json!(selector));
    format!("Boolean({found}?.innerText.includes({}))", json!(text))
}

/// Decodes base64, ignoring padding.
fn base64(text: &str) -> Vec<u8> {
    let sextet = |byte: u8| match byte {
        b'A'..=b'Z' => Some(byte - b'A'),
        b'a'..=b'z' => Some(byte - b'a' + 26),
        b'0'..=b'9' => Some(byte - b'0' + 52),
        b'+' => Some(62),
        b'/' => Some(63),
        _ => None,
    };
    let (mut bytes, mut held, mut bits) = (Vec::new(), 0_u32, 0);
    for sextet in text.bytes().filter_map(sextet) {
        held = held << 6 | u32::from(sextet);
        bits += 6;
        if bits >= 8 {
            bits -= 8;
            bytes.push((held >> bits & 0xff) as u8);
        }
    }
    bytes
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    // A panic in another thread leaves the data consistent.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_is_decoded_with_or_without_padding() {
        assert_eq!(base64("cHVybGlu"), b"purlin");
        assert_eq!(base64("cHVybGk="), b"purli");
        assert_eq!(base64("cHVybA=="), b"purl");
    }

    #[test]
    fn a_test_can_drive_a_page_with_a_form() {
        let browser = match Browser::start() {
            Ok(browser) => browser,
            Err(why) => return println!("skipped: {why}"),
        };
        let html = "<p id=output></p><form><input id=box></form><script>\
            document.forms[0].onsubmit = (e) => { e.preventDefault(); output.innerText = box.value; };\
            setTimeout(() => missing(), 0);</script>";
        let page = browser.open(&format!("data:text/html,{}", html.replace('#', "%23")));
        page.type_text("#box", "hello");
        page.enter();
        page.wait_for_text("#output", "hello");
        page.wait_for_no_text("#output", "bye");
        let deadline = Instant::now() + TIMEOUT;
        while !page.errors().iter().any(|it| it.contains("missing is not defined")) {
            assert!(Instant::now() < deadline, "{:?}", page.errors());
            thread::sleep(POLL_INTERVAL);
        }
        page.set_viewport(400, 300, true);
        assert!(page.fits());
        let folder = tempfile::tempdir().expect("a temporary directory can be made");
        let file = folder.path().join("page.png");
        page.screenshot(&file);
        assert!(fs::read(&file).expect("it was written").starts_with(b"\x89PNG"));
    }
}
