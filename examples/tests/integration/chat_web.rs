//! Tests the browser chat end to end, with two nodes and two browsers.

use std::{
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use purlin_browser::{Browser, Page};

/// A node with its page.
struct Chat {
    child: Child,
    address: String,
    url: String,
}

impl Chat {
    fn start(keys: &Path, name: &str, others: &[&str]) -> Self {
        let mut child = Command::new(env!("CARGO_BIN_EXE_chat_web"))
            // Bind to free ports. The program prints the addresses.
            .args([name, "127.0.0.1:0", "127.0.0.1:0"])
            .args(others)
            .env("CHAT_KEYS", keys)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut after = |words: &str| {
            let line = lines.next().expect("the program prints its addresses").unwrap();
            line.split_once(words).expect("the line contains an address").1.to_owned()
        };
        let (address, url) = (after(" listens on "), after("chat page at "));
        Self { child, address, url }
    }
}

impl Drop for Chat {
    fn drop(&mut self) {
        // Kill the process, so that the node does not announce a leave.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Sends `line` until `other` shows it. A message reaches only subscriptions that have already
/// propagated.
fn send_until_received(page: &Page, line: &str, other: &Page) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !other.shows("#log", line) {
        assert!(Instant::now() < deadline, "{line:?} was never received:\n{}", other.text());
        page.type_text("#line", line);
        page.enter();
        page.until("the input is cleared", "document.querySelector('#line').value === ''");
        for _ in 0..20 {
            if !other.shows("#log", line) {
                thread::sleep(Duration::from_millis(50));
            }
        }
    }
}

fn picture(page: &Page, name: &str) {
    for (width, height, dark, how) in
        [(1_000, 640, false, "light"), (1_000, 640, true, "dark"), (400, 720, false, "narrow")]
    {
        page.set_viewport(width, height, dark);
        assert!(page.fits(), "the chat overflows at {width} px");
        if let Some(folder) = std::env::var_os("PURLIN_PICTURES") {
            page.screenshot(&PathBuf::from(folder).join(format!("{name}-{how}.png")));
        }
    }
}

#[test]
fn browsers_on_two_nodes_share_a_chat_room() {
    let browsers = Browser::start().and_then(|first| Ok((first, Browser::start()?)));
    let (first, second) = match browsers {
        Ok(browsers) => browsers,
        Err(why) => return println!("skipped: {why}"),
    };
    let keys = tempfile::tempdir().unwrap();
    let n1 = Chat::start(keys.path(), "n1", &[]);
    let n2 = Chat::start(keys.path(), "n2", &[&n1.address]);
    let ann = first.open(&format!("{}/?who=ann", n1.url));
    ann.wait_for_text("#status", "connected to n1");
    ann.wait_for_text("#people", "ann");
    // Bob enters his name in the form.
    let bob = second.open(&n2.url);
    bob.type_text("#who", "bob");
    bob.enter();
    for page in [&ann, &bob] {
        page.wait_for_text("#people", "bobon n2");
        page.wait_for_text("#people", "annon n1");
    }
    ann.wait_for_text("#log", "bob joined");
    send_until_received(&bob, "hello ann <b>of n1</b>", &ann);
    send_until_received(&ann, "hello bob", &bob);
    picture(&ann, "chat");
    // Bob opens a second page, then closes both. Only closing the last page is announced.
    let again = second.open(&format!("{}/?who=bob", n2.url));
    again.wait_for_text("#people", "bob");
    again.navigate("about:blank");
    send_until_received(&bob, "still here", &ann);
    ann.wait_for_no_text("#log", "bob left");
    bob.navigate("about:blank");
    ann.wait_for_text("#log", "bob leftclosed the page");
    ann.wait_for_no_text("#people", "bob");
    // Bob returns, and his node is killed.
    bob.navigate(&format!("{}/?who=bob", n2.url));
    ann.wait_for_text("#people", "bob");
    drop(n2);
    ann.wait_for_text("#log", "bob leftthe node is down");
    ann.wait_for_no_text("#people", "bob");
    bob.wait_for_text("#status", "the node is unreachable");
    send_until_received(&ann, "only me", &ann);
    assert_eq!(ann.errors(), Vec::<String>::new());
}
