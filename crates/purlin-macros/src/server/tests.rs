//! Tests the compile errors of `#[server]`. Each must name the method and the reason.

use super::{Options, Server};
use crate::expand;

/// Expands an invalid block and returns the items that the macro emits.
fn expand_invalid(block: &str) -> Vec<syn::Item> {
    let options: Options = syn::parse_str("").unwrap();
    let krate = options.krate.clone();
    let Err(invalid) = Server::read(options, syn::parse_str(block).unwrap()) else {
        panic!("the block was accepted: {block}");
    };
    syn::parse2::<syn::File>(expand::refused(&krate, &invalid)).unwrap().items
}

/// Returns the message of each `compile_error!` in the expansion of `block`.
fn block_errors(block: &str) -> Vec<String> {
    let message = |item| {
        let syn::Item::Macro(item) = item else { return None };
        Some(item.mac.parse_body::<syn::LitStr>().unwrap().value())
    };
    expand_invalid(block).into_iter().filter_map(message).collect()
}

/// Returns the errors of a block that has a valid `#[init]` and `methods`.
fn method_errors(methods: &str) -> Vec<String> {
    block_errors(&format!("impl Cart {{ #[init] fn open() -> Self {{ Self }} {methods} }}"))
}

#[test]
fn an_invalid_block_is_emitted_with_a_stub_that_prevents_follow_up_errors() {
    let items =
        expand_invalid("impl Cart { #[call] #[cast] fn add(&self) {} #[cal] fn clear(&self) {} }");
    let [.., block, syn::Item::Impl(stub)] = &items[..] else { panic!("{items:?}") };
    assert_eq!(
        *block,
        syn::parse_str("impl Cart { fn add(&self) {} fn clear(&self) {} }").unwrap()
    );
    assert_eq!(stub.trait_.as_ref().unwrap().0.segments.last().unwrap().ident, "Server");
}

#[test]
fn an_unknown_option_is_rejected() {
    let error = syn::parse_str::<Options>("remote").err().unwrap();
    assert_eq!(
        error.to_string(),
        "unknown option `remote`; `#[server]` accepts `local`, `kind = \"..\"`, `handle = \
         \"..\"` and `crate = \"..\"`"
    );
}

#[test]
fn a_borrowed_argument_is_rejected() {
    let errors = method_errors(
        "#[call] fn put(&mut self, item: &str) {} #[cast] fn put_all(&mut self, items: \
         Vec<Option<&[u8]>>) {}",
    );
    assert_eq!(
        errors,
        [
            "argument `item` of `put` is borrowed; a message outlives its sender, so take it by \
             value (`String` instead of `&str`, `Vec<T>` instead of `&[T]`)",
            "argument `items` of `put_all` is borrowed; a message outlives its sender, so take \
             it by value (`String` instead of `&str`, `Vec<T>` instead of `&[T]`)"
        ]
    );
}

#[test]
fn a_borrowed_reply_is_rejected() {
    let errors = method_errors("#[call] fn name(&self) -> &str {}");
    assert_eq!(
        errors,
        ["the reply of `name` is borrowed; it outlives the state it came from, so return it by \
          value"]
    );
}

#[test]
fn a_cast_that_returns_a_value_is_rejected() {
    let errors = method_errors("#[cast] fn clear(&mut self) -> u32 {}");
    assert_eq!(
        errors,
        ["`clear` returns a value, but a cast has no reply; make it a `#[call]`, or return \
          nothing"]
    );
}

#[test]
fn a_second_context_argument_is_rejected() {
    let errors = method_errors(
        "#[call] fn put(&mut self, _a: &mut Context<Self>, _b: &mut Context<Self>) {}",
    );
    assert_eq!(errors, ["`put` takes the context twice"]);
}

#[test]
fn a_duplicate_message_name_is_rejected() {
    let errors =
        method_errors("#[call] fn add_item(&mut self) {} #[cast] fn add__item(&mut self) {}");
    assert_eq!(
        errors,
        ["`add__item` and `add_item` would both become the message `AddItem`; rename one"]
    );
}

#[test]
fn a_generic_block_is_rejected() {
    let errors =
        block_errors("impl<T> Cart<T> { #[init] fn open(inner: T) -> Self { Self(inner) } }");
    assert_eq!(
        errors,
        ["a server cannot be generic: its messages need one name on the wire; put `#[server]` on \
          a struct with the parameters filled in"]
    );
}

#[test]
fn a_generic_method_is_rejected() {
    let errors = method_errors("#[call] fn put<T: Into<String>>(&mut self, _item: T) {}");
    assert_eq!(errors, ["`put` is generic; a message has one type, so name the types it takes"]);
}

#[test]
fn an_impl_trait_argument_is_rejected() {
    let errors = method_errors("#[call] fn put(&mut self, item: impl Into<String>) {}");
    assert_eq!(
        errors,
        ["argument `item` of `put` is an `impl Trait`, not one type; a message outlives its \
          sender, so take it by value (`String` instead of `&str`, `Vec<T>` instead of `&[T]`)"]
    );
}

#[test]
fn an_info_taken_by_reference_is_rejected() {
    let errors = method_errors("#[info] fn on_info(&mut self, _info: &purlin_process::Info) {}");
    assert_eq!(errors, ["`on_info` must take the `Info` by value, and may take the context"]);
}

#[test]
fn an_init_that_takes_self_is_rejected() {
    let errors = block_errors("impl Cart { #[init] fn open(&self) -> Self { Self } }");
    assert_eq!(errors, ["`open` creates the state, so it cannot take `self`"]);
}

#[test]
fn an_init_without_a_return_value_is_rejected() {
    let errors = block_errors("impl Cart { #[init] fn open() {} }");
    assert_eq!(
        errors,
        ["`open` returns nothing; an `#[init]` returns `Self` or `Result<Self, E>`"]
    );
}

#[test]
fn a_call_without_self_is_rejected() {
    let errors = method_errors("#[call] fn total() -> u32 {}");
    assert_eq!(
        errors,
        ["`total` has no `self`; a `#[call]` works on the state, take `&mut self` or `&self`"]
    );
}

#[test]
fn a_reserved_method_name_is_rejected() {
    let errors = method_errors("#[call] fn within(&mut self) {}");
    assert_eq!(errors, ["`within` is reserved by the generated handle; rename the method"]);
}

#[test]
fn a_block_without_init_is_rejected() {
    let errors = block_errors("impl Cart { #[call] fn add(&mut self) {} }");
    assert_eq!(errors, ["a server needs a method marked `#[init]` that creates the state"]);
}

#[test]
fn a_destructured_argument_is_rejected() {
    let errors = method_errors("#[call] fn put(&mut self, (a, b): (u32, u32)) -> u32 {}");
    assert_eq!(
        errors,
        ["`put` destructures an argument; give it a name, which becomes a field of the message"]
    );
}

#[test]
fn an_unknown_option_on_a_call_is_rejected() {
    let errors = method_errors("#[call(fast)] fn add(&mut self) {}");
    assert_eq!(errors, ["`add` has an unknown option; expected `guard = POLICY` or `idempotent`"]);
}

#[test]
fn self_by_value_is_rejected() {
    let errors = method_errors("#[cast] fn close(self) {}");
    assert_eq!(errors, ["`close` takes `self` by value; a `#[cast]` takes `&mut self` or `&self`"]);
}

#[test]
fn a_static_reference_in_a_remote_message_is_rejected() {
    let errors = method_errors("#[call] fn put(&mut self, item: &'static str) {}");
    assert_eq!(
        errors,
        ["argument `item` of `put` is a reference, which cannot come from another node; a \
          message outlives its sender, so take it by value (`String` instead of `&str`, `Vec<T>` \
          instead of `&[T]`)"]
    );
}

#[test]
fn a_summary_with_mutable_self_is_rejected() {
    let errors = method_errors("#[summary] fn describe(&mut self) -> String {}");
    assert_eq!(
        errors,
        ["`describe` takes `&mut self`; a summary only reads the state, take `&self`"]
    );
}

#[test]
fn an_invalid_timer_interval_is_rejected() {
    let errors = method_errors("#[timer(every = \"soon\")] fn tick(&mut self) {}");
    assert_eq!(
        errors,
        ["\"soon\" of the timer `tick` is not a duration above zero; write it like \"250ms\", \
          \"30s\", \"5m\" or \"1h\""]
    );
}

#[test]
fn a_timer_with_an_argument_is_rejected() {
    let errors = method_errors("#[timer(every = \"1s\")] fn tick(&mut self, _count: u32) {}");
    assert_eq!(errors, ["`tick` is a timer and cannot take the argument `_count : u32`"]);
}

#[test]
fn a_trait_implementation_is_rejected() {
    let errors = block_errors("impl Default for Cart { fn default() -> Self { Self } }");
    assert_eq!(
        errors,
        ["`#[server]` needs an inherent `impl Type` block, not a trait implementation"]
    );
}

#[test]
fn a_second_init_is_rejected() {
    let errors = method_errors("#[init] fn open_again() -> Self { Self }");
    assert_eq!(errors, ["`open_again` is a second `#[init]`; `open` already has that role"]);
}

#[test]
fn a_method_with_two_roles_is_rejected() {
    let errors = method_errors("#[call] #[cast] fn add(&mut self) {}");
    assert_eq!(errors, ["`add` is marked `#[call]` and `#[cast]`; it can have one role"]);
}

#[test]
fn a_misspelled_attribute_is_rejected() {
    let errors = method_errors("#[cal] fn add(&mut self) {} #[handle_cast] fn clear(&mut self) {}");
    assert_eq!(
        errors,
        [
            "unknown attribute `#[cal]` on `add`; did you mean `#[call]`? The attributes are \
             init, call, cast, timer, info, terminate and summary",
            "unknown attribute `#[handle_cast]` on `clear`; did you mean `#[cast]`? The \
             attributes are init, call, cast, timer, info, terminate and summary"
        ]
    );
}
