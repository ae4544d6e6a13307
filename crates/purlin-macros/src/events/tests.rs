use proc_macro2::TokenStream;
use quote::quote;

use super::{aggregate, event, projection};

#[track_caller]
fn assert_refused(expanded: &TokenStream, cause: &str) {
    let text = expanded.to_string();
    assert!(text.contains("compile_error") && text.contains(cause), "{text}");
}

#[test]
fn an_event_names_the_option_that_is_wrong() {
    let item = quote!(
        struct Enrolled {
            student: u32,
        }
    );
    assert_refused(&event(quote!(tag = studnt), item.clone()), "did you mean `student`");
    assert_refused(&event(quote!(upcast = old), item.clone()), "a list of functions");
    assert_refused(&event(quote!(tags = student), item), "did you mean `tag`");
}

#[test]
fn an_aggregate_refuses_methods_that_mix_deciding_and_applying() {
    for (method, cause) in [
        (
            quote!(
                #[command]
                fn a(&mut self) -> Result<A, B> {}
            ),
            "must take `&self`",
        ),
        (
            quote!(
                #[command]
                fn a(&self) -> A {}
            ),
            "must return `Result",
        ),
        (
            quote!(
                #[command]
                fn a(&self, name: &str) -> Result<A, B> {}
            ),
            "take an owned type",
        ),
        (
            quote!(
                #[apply]
                fn a(&mut self, event: &A) -> Result<(), B> {}
            ),
            "cannot be refused",
        ),
    ] {
        assert_refused(&aggregate(quote!(), quote!(impl Account { #method })), cause);
    }
    assert_refused(&aggregate(quote!(snapshot = "often"), quote!(impl Account {})), "500 events");
}

#[test]
fn a_projection_refuses_options_without_an_effect() {
    let block = quote!(impl Sums { #[on] async fn a(&self, tx: &mut Tx, event: A) -> R {} });
    assert_refused(&projection(quote!(tries = 3), block.clone()), "`tries` needs");
    assert_refused(&projection(quote!(on_failure = "drop"), block), "expected");
    assert_refused(&projection(quote!(), quote!(impl Sums {})), "marked `#[on]`");
}
