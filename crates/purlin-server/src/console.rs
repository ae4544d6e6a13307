//! The console's page, styles and JavaScript modules, embedded in the binary.
//!
//! These files are public because a browser cannot send a token when it loads a page. They contain
//! no cluster data. The page fetches all data through the API, with its token if it has one.

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use crate::problem::Problem;

macro_rules! assets {
    ($($name:literal,)*) => { &[$(($name, include_str!(concat!("../assets/", $name)))),*] };
}

/// The name and content of each file in `assets/`.
static ASSETS: &[(&str, &str)] = assets![
    "alarms.js",
    "api.js",
    "author.js",
    "caches.js",
    "charts.css",
    "charts.js",
    "consensus.js",
    "console.css",
    "cron.js",
    "draw.js",
    "events.js",
    "flags.js",
    "health.js",
    "job.js",
    "jobs.js",
    "key-editor.js",
    "key-value.js",
    "keys.css",
    "keys.js",
    "main.js",
    "mark.svg",
    "matrix.js",
    "members.js",
    "messages.js",
    "pages.js",
    "poll.js",
    "presence.js",
    "processes.js",
    "queues.js",
    "review.js",
    "search.js",
    "state.js",
    "supervisors.js",
    "theme.js",
    "topics.js",
    "topology.js",
    "work-actions.js",
    "work.css",
    "work.js",
];

/// The characters to encode in the page's base URL, which comes from the request. The remaining
/// characters have no meaning in HTML.
const UNSAFE_IN_HTML: &AsciiSet = &CONTROLS.add(b'"').add(b'\'').add(b'&').add(b'<').add(b'>');

/// The Content Security Policy. The page may run and fetch only what this node serves. Inline
/// scripts, other origins and framing are forbidden.
pub(crate) const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
     connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Renders the console page.
pub(crate) fn page() -> Response {
    page_with_base("./")
}

/// Renders the console page with `base` as the prefix of its URLs.
pub(crate) fn page_with_base(base: &str) -> Response {
    let mut response = Response::new(Body::from(render(base)));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

/// Serves a console file, or 304 if the browser has cached this version.
pub(crate) fn asset(name: &str, request: &HeaderMap) -> Response {
    let Some(content) = content(name) else {
        return Problem::new(
            StatusCode::NOT_FOUND,
            "no_such_route",
            "No such route",
            format!("the console has no file {name:?}"),
        )
        .into_response();
    };
    let digest = ring::digest::digest(&ring::digest::SHA256, content.as_bytes());
    let hash = purlin_core::text::hex(&digest.as_ref()[..12]);
    let tag = HeaderValue::try_from(format!("\"{hash}\""))
        .expect("hex digits in quotes are a header value");
    let is_known = has_tag(request, tag.as_bytes());
    let mut response = if is_known {
        StatusCode::NOT_MODIFIED.into_response()
    } else {
        Response::new(Body::from(content))
    };
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type(name)));
    headers.insert(header::ETAG, tag);
    // Always revalidate, because modules import each other by unversioned names.
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

fn render(base: &str) -> String {
    include_str!("../templates/console.html")
        .replace("{{ version }}", env!("CARGO_PKG_VERSION"))
        .replace("{{ base }}", &utf8_percent_encode(base, UNSAFE_IN_HTML).to_string())
}

fn content(name: &str) -> Option<&'static str> {
    ASSETS.iter().find(|(asset, _)| *asset == name).map(|(_, content)| *content)
}

fn media_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("css") => "text/css",
        Some("js") => "text/javascript",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    }
}

/// Whether `If-None-Match` matches `tag` (RFC 9110, section 13.1.2). Accepts tag lists in one or
/// several headers, weak tags and `*`.
fn has_tag(request: &HeaderMap, tag: &[u8]) -> bool {
    let lists = request.get_all(header::IF_NONE_MATCH).into_iter();
    lists.flat_map(|list| list.as_bytes().split(|&byte| byte == b',')).any(|one| {
        let one = one.trim_ascii();
        one == b"*" || one.strip_prefix(b"W/").unwrap_or(one) == tag
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The texts between `before` and the next quote.
    fn quoted_after<'a>(text: &'a str, before: &str) -> Vec<&'a str> {
        text.split(before).skip(1).map(|rest| rest.split('"').next().unwrap()).collect()
    }

    #[test]
    fn the_mount_path_cannot_add_markup_to_the_page() {
        assert!(render("./\"><b>/").contains("href=\"./%22%3E%3Cb%3E/console/console.css\""));
    }

    #[test]
    fn every_referenced_asset_exists() {
        let page = render("/");
        let named =
            [quoted_after(&page, "href=\"/console/"), quoted_after(&page, "src=\"/console/")]
                .concat();
        assert!(named.len() >= 4, "{named:?}");
        named.into_iter().for_each(|name| assert!(content(name).is_some(), "{name}"));
        for (module, text) in ASSETS.iter().filter(|(name, _)| name.ends_with(".js")) {
            for imported in quoted_after(text, "from \"./") {
                assert!(content(imported).is_some(), "{module} imports {imported}");
            }
        }
    }

    #[test]
    fn every_element_a_module_looks_up_is_on_the_page() {
        let page = render("/");
        for (module, text) in ASSETS.iter().filter(|(name, _)| name.ends_with(".js")) {
            for id in quoted_after(text, "byId(\"") {
                assert!(page.contains(&format!("id=\"{id}\"")), "{module} looks for #{id}");
            }
        }
    }

    #[test]
    fn every_page_has_a_link_in_a_group() {
        let page = render("/");
        let groups = page.split("<div role=\"group\"").skip(1);
        let groups = groups.map(|rest| rest.split("</div>").next().unwrap());
        let linked: Vec<_> = groups.flat_map(|group| quoted_after(group, "id=\"nav-")).collect();
        // The page of one job is reached from the table of jobs.
        for name in quoted_after(&page, "id=\"page-").into_iter().filter(|name| *name != "job") {
            assert!(linked.contains(&name), "no group links to #{name}");
        }
    }

    #[test]
    fn the_console_obeys_its_content_security_policy() {
        let page = render("/");
        for forbidden in
            [" style=\"", " onclick", " onload", "<style", "javascript:", "//cdn", "https://"]
        {
            assert!(!page.contains(forbidden), "the page holds {forbidden}");
        }
        assert!(!page.contains("<script>"), "an inline script");
        for (name, text) in ASSETS {
            let text = text.replace("http://www.w3.org/", "");
            for forbidden in [
                "innerHTML",
                "eval(",
                "insertAdjacentHTML",
                "document.write",
                "@import",
                "url(http",
                "https://",
            ] {
                assert!(!text.contains(forbidden), "{name} holds {forbidden}");
            }
        }
    }

    #[test]
    fn a_cached_asset_gets_304() {
        let first = asset("console.css", &HeaderMap::new());
        assert_eq!(first.status(), StatusCode::OK);
        assert_eq!(first.headers()[header::CONTENT_TYPE], "text/css");
        let mut request = HeaderMap::new();
        request.insert(header::IF_NONE_MATCH, first.headers()[header::ETAG].clone());
        assert_eq!(asset("console.css", &request).status(), StatusCode::NOT_MODIFIED);
        let tag = first.headers()[header::ETAG].to_str().unwrap();
        for (list, status) in [
            (format!("\"other\", W/{tag}"), StatusCode::NOT_MODIFIED),
            ("*".to_owned(), StatusCode::NOT_MODIFIED),
            ("\"other\", W/\"third\"".to_owned(), StatusCode::OK),
        ] {
            request.insert(header::IF_NONE_MATCH, list.parse().unwrap());
            assert_eq!(asset("console.css", &request).status(), status, "{list}");
        }
        for wrong in ["nothing.js", "../Cargo.toml", "", "/etc/passwd"] {
            assert_eq!(
                asset(wrong, &HeaderMap::new()).status(),
                StatusCode::NOT_FOUND,
                "{wrong:?}"
            );
        }
    }
}
