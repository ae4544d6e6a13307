//! Tests the keys page in a headless browser, which is the only way to run its code.

use std::time::Duration;

use bytes::Bytes;
use purlin::coordination::client::Kv;
use purlin_browser::{Browser, Page};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{runtime::Handle, task::block_in_place};

use crate::{
    cluster::{TOKEN, TestCluster},
    console::{browser, check_layout},
    console_review::MARKUP,
};

/// A voter and a browser tab. The methods block.
pub(crate) struct Console {
    pub(crate) page: Page,
    pub(crate) cluster: TestCluster,
    kv: Kv,
    _browser: Browser,
    _dir: TempDir,
}

impl Console {
    /// Runs `test` with a page that has the admin token. Does nothing if there is no browser.
    pub(crate) async fn test(test: impl FnOnce(&Self)) {
        let Some(browser) = browser() else { return };
        let dir = tempfile::tempdir().unwrap();
        let cluster = TestCluster::start_with_voters(1, 1, dir.path()).await;
        let kv = cluster.node(0).coordinator().unwrap().kv();
        let page = block_in_place(|| browser.open(&format!("{}/#token={TOKEN}", cluster.url(0))));
        let console = Self { page, cluster, kv, _browser: browser, _dir: dir };
        block_in_place(|| {
            console.page.wait_for_text("#token-label", "Token set");
            test(&console);
            let mut errors = console.page.errors();
            // The browser logs each refused request, which the tests provoke.
            errors.retain(|error| !error.contains("Failed to load resource"));
            assert_eq!(errors, [""; 0]);
        });
        console.cluster.stop().await;
    }

    pub(crate) fn put(&self, key: &str, value: impl Into<Bytes>) {
        wait(self.kv.put(key, value.into())).unwrap();
    }

    fn get(&self, key: &str) -> Option<Bytes> {
        wait(self.kv.get(key)).unwrap().entry.map(|entry| entry.value)
    }

    fn go(&self, fragment: &str) {
        drop(self.page.eval(&format!("location.hash = {}", json!(fragment))));
    }

    /// Shows `key` and clicks one of its buttons.
    fn act_on(&self, key: &str, action: &str) {
        self.go(&format!("keys?prefix={key}&key={key}"));
        self.page.wait_for_text("#h-entry", key);
        self.page.click(&format!("#entry-actions [data-action={action}]"));
    }

    fn save(&self, value: &str) {
        self.page.type_text("#edit-value", value);
        self.page.click("#edit-save");
    }

    fn wait_for_result(&self, text: &str) {
        self.page.wait_for_text("#entry-result:not([hidden])", text);
    }
}

pub(crate) fn wait<T>(future: impl Future<Output = T>) -> T {
    Handle::current().block_on(future)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_listed_by_prefix_and_page_with_their_values_as_text() {
    Console::test(|console @ Console { page, .. }| {
        (0..60).for_each(|n| console.put(&format!("shop/{n:02}"), format!("cart {n}")));
        let odd = format!("a/?#&% {MARKUP}");
        console.put(&odd, format!("{MARKUP} \u{202e}\u{0}"));
        console.put("a/bytes", vec![0xff, 0xfe, 0x00]);
        console.put("a/long", "x".repeat(1 << 20));
        page.click("#nav-keys");
        page.wait_for_text("#kv", &format!("{MARKUP} \\u202e\\u0000"));
        page.wait_for_text("#kv", "3 bytes, not text");
        page.wait_for_text("#kv", "… 1,048,576 bytes");
        page.click("#kv a");
        page.wait_for_text("#h-entry", &odd);
        page.wait_for_text("#entry-value", MARKUP);
        page.click("#kv [data-key='a/bytes'] a");
        page.wait_for_text("#entry-value", "ff fe 00");
        page.click("#kv [data-key='a/long'] a");
        page.wait_for_text("#entry-remark", "Only the start of these 1,048,576 bytes");
        check_layout(page, "keys");

        page.type_text("#kv-prefix", "shop/");
        page.wait_for_text("#kv", "shop/49");
        assert!(!page.shows("#kv", "shop/50") && !page.shows("#kv", "a/long"));
        page.click("#kv-next");
        page.wait_for_text("#kv", "shop/59");
        assert!(!page.shows("#kv", "shop/49"));
        page.type_text("#kv-prefix", "nothing/");
        page.wait_for_text("#kv-empty", "No key begins with \"nothing/\"");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_concurrent_change_is_neither_overwritten_nor_deleted() {
    Console::test(|console @ Console { page, kv, .. }| {
        console.act_on("motd", "Create");
        console.save("first");
        console.wait_for_result("Saved as version 1");
        page.click("#kv-new");
        console.save("again");
        page.wait_for_text("#edit-error", "already exists");
        page.click("#edit-cancel");

        // The recreated key has version 1 again.
        console.act_on("motd", "Edit");
        wait(kv.delete("motd", None)).unwrap();
        console.put("motd", MARKUP);
        console.save("mine");
        page.wait_for_text("#edit-current", MARKUP);
        assert_eq!(console.get("motd").unwrap(), MARKUP);
        check_layout(page, "keys-conflict");
        page.click("#edit-overwrite");
        page.wait_for_text("#entry-value", "mine");

        console.act_on("motd", "Delete");
        console.put("motd", "newer");
        page.click("#action-submit");
        console.wait_for_result("Not deleted");
        page.wait_for_text("#entry-value", "newer");
        console.act_on("motd", "Delete");
        assert!(console.get("motd").is_some(), "deleted before the confirmation");
        page.click("#action-submit");
        console.wait_for_result("Deleted.");
        assert_eq!(console.get("motd"), None);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn saving_an_unedited_key_keeps_its_bytes_and_its_expiry() {
    Console::test(|console @ Console { page, kv, cluster, .. }| {
        let hour = Duration::from_secs(3_600);
        let lease = wait(cluster.node(0).coordinator().unwrap().grant_lease(hour, "ada")).unwrap();
        for (key, value, ttl, lease) in [
            ("binary", &b"\xff\x00"[..], Some(hour), None),
            ("crlf", b"a\r\nb", None, Some(lease)),
            ("bom", "\u{feff}é\n".as_bytes(), None, None),
        ] {
            wait(kv.put_with(key, Bytes::from_static(value), None, ttl, lease)).unwrap();
            console.act_on(key, "Edit");
            page.click("#edit-save");
            console.wait_for_result("Saved as version 2");
            let entry = wait(kv.get(key)).unwrap().entry.unwrap();
            assert_eq!((&entry.value[..], entry.lease), (value, lease));
            assert_eq!(entry.until.is_some(), ttl.is_some(), "{key}");
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_reply_is_shown_as_unknown_and_its_retry_writes_once() {
    Console::test(|console @ Console { page, .. }| {
        console.act_on("motd", "Create");
        drop(page.eval(
            "{ const real = fetch; window.fetch = async (url, init) => { \
               const reply = await real(url, init); \
               if (init.method !== 'POST') return reply; \
               window.fetch = real; throw new TypeError('connection reset'); }; }",
        ));
        console.save("hello");
        page.wait_for_text("#edit-error", "The outcome is unknown");
        page.click("#edit-save");
        console.wait_for_result("already has this value, as version 1");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_request_shows_its_reason() {
    Console::test(|console @ Console { page, cluster, .. }| {
        console.act_on("raft/founders/mine", "Create");
        console.save("n9");
        page.wait_for_text("#edit-error", "Not done: only nodes change the keys");
        page.click("#edit-cancel");

        console.put("shop/colour", "green");
        let body = json!({ "name": "shop", "role": "read", "grants": ["kv:shop/"] }).to_string();
        let request = cluster.http.post(format!("{}/v1/tokens", cluster.url(0))).bearer_auth(TOKEN);
        let issued: Value = wait(async { request.body(body).send().await?.json().await }).unwrap();
        console.go(&format!("token={}", issued["secret"].as_str().unwrap()));
        page.until("the token is adopted", "!location.hash");
        page.click("#nav-keys");
        page.wait_for_text("#kv-note", "the token has kv:shop/");
        assert!(!page.text().contains("No keys yet"), "a refusal looks like an empty store");
        console.act_on("shop/colour", "Edit");
        console.save("red");
        page.wait_for_text("#edit-error", "Not done");
        assert_eq!(console.get("shop/colour").unwrap(), "green");

        // A new page opens the live view with the limited token.
        page.navigate(&format!("{}/?again", cluster.url(0)));
        page.wait_for_text("#notice", "the token has kv:shop/");
    })
    .await;
}
