use proc_macro2::TokenStream;
use quote::quote;

#[track_caller]
fn assert_refused(options: TokenStream, methods: &str, cause: &str) {
    let block = format!("impl Billing {{ #[source] fn read() -> Kafka {{}} {methods} }}");
    let text = super::expand(options, block.parse().unwrap()).to_string();
    assert!(text.contains("compile_error") && text.contains(cause), "{text}");
}

#[test]
fn a_pipeline_names_the_option_that_is_wrong() {
    assert_refused(quote!(trie = 3), "", "did you mean `tries`");
    assert_refused(quote!(on_failure = "drop"), "", "dead_letter");
    assert_refused(quote!(rate = "5/m"), "", "per second");
    assert_refused(quote!(), "#[batch(sise = 5)] fn a(all: Vec<A>) -> R {}", "mean `size`");
    assert_refused(quote!(), "#[sink(within = 5)] fn a() -> S {}", "expected a duration");
}

#[test]
fn a_pipeline_refuses_options_that_contradict_each_other() {
    assert_refused(quote!(tries = 3), "#[each(tries = 4)] fn a(a: A) -> R {}", "give it once");
    assert_refused(quote!(unordered), "#[lane] fn a(a: &A) -> u8 {}", "has no `#[lane]`");
}

#[test]
fn a_pipeline_refuses_methods_that_it_cannot_call_in_order() {
    assert_refused(quote!(), "#[source] fn b() -> S {}", "only one `#[source]`");
    assert_refused(quote!(), "#[each] fn a(&mut self, a: A) -> R {}", "write `async fn a(&self");
    assert_refused(quote!(), "#[filter] async fn a(a: &A) -> bool {}", "write `fn a(&self");
    assert_refused(quote!(), "#[sink] fn a() -> S {} #[each] fn b(a: A) -> R {}", "above them");
    assert!(super::expand(quote!(), quote!(impl A {})).to_string().contains("`#[source]`"));
}
