//! Former names, kept so that programs written for earlier releases compile.

use std::path::Path;

use crate::Page;

#[doc(hidden)]
impl Page {
    #[deprecated(note = "renamed to `wait_for_text`")]
    pub fn sees(&self, selector: &str, text: &str) {
        self.wait_for_text(selector, text);
    }

    #[deprecated(note = "renamed to `wait_for_no_text`")]
    pub fn sees_no(&self, selector: &str, text: &str) {
        self.wait_for_no_text(selector, text);
    }

    #[deprecated(note = "renamed to `type_text`")]
    pub fn types(&self, selector: &str, text: &str) {
        self.type_text(selector, text);
    }

    #[deprecated(note = "renamed to `errors`")]
    #[must_use]
    pub fn complaints(&self) -> Vec<String> {
        self.errors()
    }

    #[deprecated(note = "renamed to `screenshot`")]
    pub fn picture(&self, path: &Path) {
        self.screenshot(path);
    }

    #[deprecated(note = "renamed to `set_viewport`")]
    pub fn show(&self, width: u32, height: u32, dark: bool) {
        self.set_viewport(width, height, dark);
    }

    #[deprecated(note = "renamed to `navigate`")]
    pub fn go(&self, url: &str) {
        self.navigate(url);
    }
}
