//! The console's page, styles and JavaScript modules, embedded in the binary.
//!
//! These files are public because a browser cannot send a token when it loads a page. They contain
//! no cluster data. The page fetches all data through the API, with its token if it has one.

use std::collections::BTreeSet;

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use purlin_route::{File, Group, Module, Page, Problem, console_files};

/// Returns the pages and files that every console has.
pub(crate) fn module() -> Module {
    Module::new()
        .page(Group::Cluster, "overview", "Overview", "members, topology, topics and events")
        .page(Group::Cluster, "charts", "Charts", "processor, memory and rates over time")
        .page(Group::Cluster, "health", "Health", "verdicts, links, circuit breakers and faults")
        .page(Group::Processes, "processes", "Processes", "processes and registered names")
        .files(console_files![
            "console.css",
            "actions.js",
            "alarms.js",
            "api.js",
            "author.js",
            "cells.css",
            "cells.js",
            "charts.css",
            "charts.js",
            "draw.js",
            "events.js",
            "health.js",
            "main.js",
            "mark.svg",
            "matrix.js",
            "members.js",
            "messages.js",
            "pages.js",
            "poll.js",
            "processes.js",
            "search.js",
            "theme.js",
            "topics.js",
            "topology.js"
        ])
}

/// The pages and files of all modules.
#[derive(Debug)]
pub(crate) struct Console {
    pages: Vec<Page>,
    files: Vec<File>,
}

/// The characters to encode in the page's base URL, which comes from the request. The remaining
/// characters have no meaning in HTML.
const UNSAFE_IN_HTML: &AsciiSet = &CONTROLS.add(b'"').add(b'\'').add(b'&').add(b'<').add(b'>');

/// The Content Security Policy. The page may run and fetch only what this node serves. Inline
/// scripts, other origins and framing are forbidden.
pub(crate) const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
     connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

impl Console {
    /// # Panics
    /// If two pages or two files have the same name.
    pub(crate) fn new(mut pages: Vec<Page>, files: Vec<File>) -> Self {
        let mut names = BTreeSet::new();
        for name in pages.iter().map(|page| page.name).chain(files.iter().map(|file| file.0)) {
            assert!(names.insert(name), "two modules add {name} to the console");
        }
        pages.sort_by_key(|page| page.group);
        Self { pages, files }
    }

    /// Renders the console page with `base` as the prefix of its URLs.
    pub(crate) fn page(&self, base: &str) -> Response {
        let mut response = Response::new(Body::from(self.render(base)));
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        response
    }

    /// Serves a console file, or 304 if the browser has cached this version.
    pub(crate) fn asset(&self, name: &str, request: &HeaderMap) -> Response {
        let Some(content) = self.content(name) else {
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

    fn render(&self, base: &str) -> String {
        let of_kind = |ending| self.files.iter().filter(move |(name, _)| name.ends_with(ending));
        let styles = of_kind(".css").map(|(name, _)| {
            format!("<link rel=\"stylesheet\" href=\"{{{{ base }}}}console/{name}\">\n")
        });
        // Modules run in order. `main.js` shows the first page, so all pages must be ready for it.
        let scripts = of_kind(".js").map(|(name, _)| *name);
        let scripts = scripts.filter(|name| !["theme.js", "main.js"].contains(name));
        let scripts = scripts.chain(["main.js"]).map(|name| {
            format!("<script type=\"module\" src=\"{{{{ base }}}}console/{name}\"></script>\n")
        });
        include_str!("../console/index.html")
            .replace("{{ styles and scripts }}", &styles.chain(scripts).collect::<String>())
            .replace("{{ navigation }}", &self.navigation())
            .replace("{{ pages }}", &of_kind(".html").map(|(_, html)| *html).collect::<String>())
            .replace("{{ version }}", env!("CARGO_PKG_VERSION"))
            .replace("{{ base }}", &utf8_percent_encode(base, UNSAFE_IN_HTML).to_string())
    }

    fn navigation(&self) -> String {
        let link = |page: &Page| {
            let [name, title, summary] = [page.name, page.title, page.summary].map(escaped);
            format!("<a href=\"#{name}\" id=\"nav-{name}\" title=\"{summary}\">{title}</a>\n")
        };
        let group = |pages: &[Page]| {
            let (group, links) = (pages[0].group, pages.iter().map(link).collect::<String>());
            format!("<div role=\"group\" aria-label=\"{group:?}\">\n{links}</div>\n")
        };
        self.pages.chunk_by(|a, b| a.group == b.group).map(group).collect()
    }

    fn content(&self, name: &str) -> Option<&'static str> {
        self.files.iter().find(|(file, _)| *file == name).map(|(_, content)| *content)
    }
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('"', "&quot;")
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

    fn console() -> Console {
        let all = crate::routes::all(Module::new());
        Console::new(all.pages, all.files)
    }

    #[test]
    #[should_panic = "two modules add api.js to the console"]
    fn a_module_cannot_replace_a_file_of_another() {
        let all = crate::routes::all(Module::new().files(&[("api.js", "")]));
        Console::new(all.pages, all.files);
    }

    #[test]
    fn the_texts_of_a_link_stay_text() {
        let added: Module = Module::new().page(Group::Data, "x", "<b>", "a \"b\" & c");
        let links = Console::new(added.pages, added.files).navigation();
        assert!(links.contains("title=\"a &quot;b&quot; &amp; c\">&lt;b></a>"), "{links}");
    }

    #[test]
    fn a_front_needs_no_file_of_another_front() {
        let own = module().files;
        for files in crate::routes::FRONTS.iter().map(|front| front().files).chain([own.clone()]) {
            let console = Console { pages: Vec::new(), files: [&own[..], &files].concat() };
            let page = console.render("/");
            for (script, text) in files.iter().filter(|(name, _)| name.ends_with(".js")) {
                for imported in quoted_after(text, "from \"./") {
                    assert!(console.content(imported).is_some(), "{script} imports {imported}");
                }
                for id in quoted_after(text, "byId(\"") {
                    assert!(page.contains(&format!("id=\"{id}\"")), "{script} looks for #{id}");
                }
            }
        }
    }

    /// The texts between `before` and the next quote.
    fn quoted_after<'a>(text: &'a str, before: &str) -> Vec<&'a str> {
        text.split(before).skip(1).map(|rest| rest.split('"').next().unwrap()).collect()
    }

    #[test]
    fn the_mount_path_cannot_add_markup_to_the_page() {
        assert!(
            console().render("./\"><b>/").contains("href=\"./%22%3E%3Cb%3E/console/console.css\"")
        );
    }

    #[test]
    fn every_referenced_asset_exists() {
        let page = console().render("/");
        let named =
            [quoted_after(&page, "href=\"/console/"), quoted_after(&page, "src=\"/console/")]
                .concat();
        assert!(named.len() >= 4, "{named:?}");
        named.into_iter().for_each(|name| assert!(console().content(name).is_some(), "{name}"));
    }

    #[test]
    fn every_page_has_a_link_in_a_group() {
        let page = console().render("/");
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
        let page = console().render("/");
        for forbidden in
            [" style=\"", " onclick", " onload", "<style", "javascript:", "//cdn", "https://"]
        {
            assert!(!page.contains(forbidden), "the page holds {forbidden}");
        }
        assert!(!page.contains("<script>"), "an inline script");
        for (name, text) in console().files {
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
        let first = console().asset("console.css", &HeaderMap::new());
        assert_eq!(first.status(), StatusCode::OK);
        assert_eq!(first.headers()[header::CONTENT_TYPE], "text/css");
        let mut request = HeaderMap::new();
        request.insert(header::IF_NONE_MATCH, first.headers()[header::ETAG].clone());
        assert_eq!(console().asset("console.css", &request).status(), StatusCode::NOT_MODIFIED);
        let tag = first.headers()[header::ETAG].to_str().unwrap();
        for (list, status) in [
            (format!("\"other\", W/{tag}"), StatusCode::NOT_MODIFIED),
            ("*".to_owned(), StatusCode::NOT_MODIFIED),
            ("\"other\", W/\"third\"".to_owned(), StatusCode::OK),
        ] {
            request.insert(header::IF_NONE_MATCH, list.parse().unwrap());
            assert_eq!(console().asset("console.css", &request).status(), status, "{list}");
        }
        for wrong in ["nothing.js", "../Cargo.toml", "", "/etc/passwd"] {
            assert_eq!(
                console().asset(wrong, &HeaderMap::new()).status(),
                StatusCode::NOT_FOUND,
                "{wrong:?}"
            );
        }
    }
}
