//! Tests the compile errors. `purlin-work` tests the generated code.

use super::{Macro, WORKER, WORKFLOW, expand, snake_case};

const RUN: &str = "#[run] async fn run(&self, flow: &ShopFlow) BODY";

/// Asserts that `block` has exactly one error, which contains `expected`.
fn assert_error(which: &Macro, block: &str, expected: &str) {
    let block = block.replace("BODY", "-> Result<(), E> {}");
    let file: syn::File =
        syn::parse2(expand(which, quote::quote!(), block.parse().unwrap())).unwrap();
    let message = |item| {
        let syn::Item::Macro(item) = item else { return None };
        Some(item.mac.parse_body::<syn::LitStr>().unwrap().value())
    };
    let errors: Vec<String> = file.items.into_iter().filter_map(message).collect();
    assert!(matches!(&errors[..], [error] if error.contains(expected)), "{block}: {errors:?}");
}

#[test]
fn an_invalid_job_attribute_gives_one_error_with_the_remedy() {
    for (attribute, expected) in [
        ("#[job(retries = 3)]", "did you mean `tries`?"),
        ("#[job(max_attempts = 3)]", "expected one of name, queue, tries"),
        ("#[job(tries = 0)]", "at least 1"),
        ("#[job(tries)]", "needs a value"),
        ("#[job(tries = 1, tries = 2)]", "given twice"),
        ("#[job(encrypted = false)]", "takes no value"),
        ("#[job(priority = 10)]", "from 0 (first) to 9"),
        ("#[job(timeout = 30)]", "expected a duration"),
        (r#"#[job(rate = "10/0s")]"#, "expected a rate"),
        ("#[job(unique = (order, ordr))]", "no argument `ordr`; did you mean `order`?"),
        (r#"#[job(per = "order")]"#, "did you mean `order`?"),
        ("#[job(replace)]", "needs `unique`"),
        ("#[jobs]", "did you mean `#[job]`?"),
        ("#[job] #[job]", "keep one"),
        ("#[cron]", "needs a schedule"),
        (r#"#[cron("@daily")]"#, "no value for `order`"),
        ("", "needs a method marked"),
    ] {
        let block = format!("impl Shop {{ {attribute} async fn send(&self, order: u64) BODY }}");
        assert_error(&WORKER, &block, expected);
    }
}

#[test]
fn an_invalid_signature_gives_one_error_with_the_remedy() {
    for (method, expected) in [
        ("fn send(&self) BODY", "must be `async`"),
        ("async fn send(&mut self) BODY", "must take `&self`"),
        ("async fn send<T>(&self, to: T) BODY", "is generic"),
        ("async fn send(&self) {}", "must return `Result<T, E>`"),
        ("async fn send(&self, to: &str) BODY", "`to` is borrowed"),
        ("async fn send(&self, to: u8, job: &Job) BODY", "directly after `&self`"),
        ("async fn send(&self, (a, b): Pair) BODY", "plain name"),
        ("async fn work(&self) BODY", "reserved"),
    ] {
        assert_error(&WORKER, &format!("impl Shop {{ #[job] {method} }}"), expected);
    }
    for block in ["struct Shop;", "impl<T> Shop<T> {}", "impl Clone for Shop {}"] {
        assert_error(&WORKER, block, "needs an `impl Type` block");
    }
}

#[test]
fn an_invalid_workflow_gives_one_error_with_the_remedy() {
    let valid = "#[step] async fn pay(&self) BODY async fn release(&self) BODY";
    for (method, expected) in [
        ("#[step(undo = relase)] async fn hold(&self)", "did you mean `release`?"),
        (r#"#[step(undo = "release")] async fn hold(&self)"#, "as in `undo = release`"),
        ("#[step(undo = pay)] async fn hold(&self)", "cannot be an undo"),
        ("#[step(undo = release, pivot)] async fn hold(&self)", "never undone"),
        (r#"#[step(name = "pay")] async fn hold(&self)"#, "both stored as \"pay\""),
        ("#[step] async fn sleep(&self)", "is a method of `Flow`"),
        ("#[undo] async fn refund(&self, a: u8, b: u8)", "only the step's result"),
        ("#[run] async fn again(&self, flow: &ShopFlow)", "second `#[run]`"),
    ] {
        assert_error(&WORKFLOW, &format!("impl Shop {{ {RUN} {valid} {method} BODY }}"), expected);
    }
    assert_error(&WORKFLOW, "impl Shop {}", "marked `#[run]`");
    assert_error(&WORKFLOW, "impl Shop { #[run] async fn run(&self) BODY }", "`flow: &ShopFlow`");
}

#[test]
fn signals_are_a_list_of_types_with_distinct_names() {
    let block = format!("impl Shop {{ {RUN} }}").replace("BODY", "-> Result<(), E> {}");
    for (list, expected) in [("Paid", "a list of type names"), ("[a::Go, b::Go]", "has this name")]
    {
        let options = format!("signals = {list}").parse().unwrap();
        assert!(expand(&WORKFLOW, options, block.parse().unwrap()).to_string().contains(expected));
    }
}

#[test]
fn a_mistyped_duration_in_run_does_not_compile() {
    for call in [r#"flow.sleep("1 hour")"#, r#"flow.signal::<Go>().key(1).within("2w")"#] {
        let valid = r#"flow.sleep("1h30m"); flow.sleep("0s"); other.sleep("soon");"#;
        let run = RUN.replace("BODY", &format!("-> Result<(), E> {{ {valid} {call}.await }}"));
        assert_error(&WORKFLOW, &format!("impl Shop {{ {run} }}"), "expected a duration");
    }
}

#[test]
fn an_invalid_cron_expression_does_not_compile() {
    for (expression, expected) in [
        ("0 7 * *", "found 4"),
        ("0 25 * * *", "the hour is"),
        ("*/0 * * * *", "the minute is"),
        ("0 9-5 * * *", "the hour is"),
        ("0 7 * * Mon-Fir", "the day of week is"),
        ("0 0 30 Feb *", "no date matches"),
        ("@reboot", "use @hourly"),
    ] {
        let block = format!("impl Shop {{ #[cron({expression:?})] async fn send(&self) BODY }}");
        assert_error(&WORKER, &block, expected);
    }
    for valid in ["@Daily", "5/15 * * * * *", "0 7 L Jan,7 Fri-Sun", "0 0 15W * ?", "0 0 * * 5#2"] {
        assert_eq!(super::cron::check(valid), Ok(()), "{valid}");
    }
}

#[test]
fn stored_names_are_in_snake_case() {
    let names = ["Mailer", "PlaceOrder", "S3Upload", "PDF"].map(snake_case);
    assert_eq!(names, ["mailer", "place_order", "s3_upload", "pdf"]);
}
