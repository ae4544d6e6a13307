//! Attribute macros: `#[server]` defines a Purlin process, and `#[cached]` caches a function.
//!
//! A user writes a plain `impl` block. Methods marked as calls or casts become messages, and a
//! handle with the same method names sends them. The generated code only uses the traits of
//! `purlin-process`: there is no hidden runtime.
//!
//! The macro rejects invalid input with the method's name and the reason, so that errors do not
//! surface in generated code.
//!
//! `#[cached]`, `#[cache_put]` and `#[cache_evict]` wrap a function with a cache (module `cached`).
//!
//! In reading order: `server` (parses the block), `method` (parses one method), `expand` (generates
//! the code).

mod cached;
mod call_options;
mod expand;
mod method;
mod server;

use proc_macro::TokenStream;

/// Turns an `impl` block into a server, and generates a handle that sends messages to it.
///
/// ```text
/// #[purlin::server]
/// impl Cart {
///     #[init]
///     fn open(owner: String) -> Self { .. }
///
///     #[call]
///     pub async fn add_item(&mut self, sku: String, count: u32) -> u32 { .. }
///
///     #[cast]
///     pub fn clear(&mut self) { .. }
/// }
///
/// let cart = CartHandle::spawn(&processes, "ada".to_owned()).await?;
/// let total = cart.add_item("oak-beam".to_owned(), 2).await?;
/// ```
///
/// # The block's methods
/// - `#[init]`, exactly one: arguments by value, optionally `&mut Context<Self>`; returns `Self`,
///   or a `Result<Self, E>` whose error can be displayed.
/// - `#[call]`: the caller waits for the value it returns.
/// - `#[cast]`: the caller does not wait for it to run; it returns nothing.
/// - `#[timer]`: runs when the timer with the method's name fires; `#[timer(every = "30s")]`
///   also starts it with the process. Units: `ms`, `s`, `m`, `h`.
/// - `#[info]`: gets every other `Info`; takes it by value.
/// - `#[terminate]`: the last callback; may take `&ExitReason`.
/// - `#[summary]`: `&self -> String`, a one-line, human-readable description of the state.
/// - Unmarked methods are left unchanged.
///
/// All but `#[init]` take `&mut self` or `&self`; all but `#[summary]` may be `async` and may take
/// `&mut Context<Self>` anywhere in their arguments. Arguments of calls and casts are owned: the
/// message outlives the caller.
///
/// # Guards
/// - `#[call(guard = Policy::new().bulkhead(100))]`: a guard admits each call before it enters the
///   mailbox. All processes of the type on one node share it. Its name is the message's name.
/// - `cart.with_guard(&guard)`: a handle whose calls run under the caller's guard. A call is
///   retried or hedged only if all its arguments are `Clone`.
/// - `#[call(idempotent)]`: such a handle may hedge the call, and retry it after an unknown outcome.
///
/// # Generated code
/// For `Cart` with a method `add_item`: the message `CartAddItem`, its `Message` and `Handle`,
/// `impl Server for Cart`, `impl RemoteServer for Cart`, and `CartHandle`, whose methods return
/// `Result<_, CallError>` or `Result<(), CastError>`. A message is called `Cart.add_item` on the
/// wire: renaming type or method changes the protocol between nodes.
///
/// # Options
/// - `#[server(local)]`: reachable on its own node only; arguments and replies need not be
///   serialisable.
/// - `#[server(kind = "Cart")]`: its name on the wire and in introspection.
/// - `#[server(handle = "CartHandle")]`: the handle's name.
/// - `#[server(crate = "::purlin_process")]`: the path of `purlin-process`, for crates that do not
///   depend on `purlin` (default `::purlin::process`).
#[proc_macro_attribute]
pub fn server(options: TokenStream, block: TokenStream) -> TokenStream {
    let options = syn::parse_macro_input!(options as server::Options);
    let block = syn::parse_macro_input!(block as syn::ItemImpl);
    let krate = options.krate.clone();
    match server::Server::read(options, block) {
        Ok(server) => expand::expand(&server).into(),
        Err(refused) => expand::refused(&krate, &refused).into(),
    }
}

/// Returns the cached value, and runs the function only when the value has to be loaded.
///
/// ```text
/// #[purlin::cached(cache = self.carts, key = format!("cart/{id}"))]
/// async fn cart(&self, id: u64) -> Result<Option<Cart>, LoadError> {
///     self.database.load(id).await.map_err(LoadError::failed)
/// }
/// ```
///
/// Concurrent calls for one key on this node run the function once, in a separate task, and share
/// its result. A stale value is returned immediately while it is reloaded. The macro generates a
/// call to `Cache::get_or_load`, which provides this behaviour.
///
/// # The function
/// It must be `async`, take its arguments by value (a load may outlive the caller), and return
/// `Result<Option<V>, E>` with `E: From<LoadError>`. `&self` is cloned for the load.
///
/// # Options
/// - `cache = EXPR`: a `Cache<V>`; cloned.
/// - `key = EXPR`: may use the arguments.
/// - `when = EXPR`: if this is false, the cache is neither read nor written.
/// - `crate = "::purlin_cache"`: the path of `purlin-cache`, for crates that do not depend on
///   `purlin`.
#[proc_macro_attribute]
pub fn cached(options: TokenStream, function: TokenStream) -> TokenStream {
    decorate(cached::Decorator::Cached, options, function)
}

/// Runs the function and, if it succeeds, caches the returned value under the key.
///
/// ```text
/// #[purlin::cache_put(cache = self.carts, key = format!("cart/{}", cart.id))]
/// async fn save(&self, cart: Cart) -> Result<Cart, sqlx::Error> { .. }
/// ```
///
/// A cache error does not affect the function's result. If the put fails, the key is evicted so
/// that the old value is not served. If that fails too, the error is logged and the old value
/// remains until its TTL expires.
///
/// Options are those of [`macro@cached`]; the function returns `Result<V, E>`.
#[proc_macro_attribute]
pub fn cache_put(options: TokenStream, function: TokenStream) -> TokenStream {
    decorate(cached::Decorator::Put, options, function)
}

/// Runs the function and, if it succeeds, evicts the key from the cache.
///
/// ```text
/// #[purlin::cache_evict(cache = self.carts, key = format!("cart/{id}"))]
/// async fn delete(&self, id: u64) -> Result<(), sqlx::Error> { .. }
/// ```
///
/// Options and error handling are those of [`macro@cache_put`]. Pass `all` instead of `key` to
/// evict every entry.
#[proc_macro_attribute]
pub fn cache_evict(options: TokenStream, function: TokenStream) -> TokenStream {
    decorate(cached::Decorator::Evict, options, function)
}

fn decorate(
    decorator: cached::Decorator,
    options: TokenStream,
    function: TokenStream,
) -> TokenStream {
    let options = syn::parse_macro_input!(options as cached::Options);
    let function = syn::parse_macro_input!(function as syn::ItemFn);
    match cached::expand(decorator, &options, &function) {
        Ok(written) => written.into(),
        Err(error) => {
            // Still emit the function, so that the compiler reports no follow-up errors.
            let error = error.to_compile_error();
            quote::quote!(#error #function).into()
        }
    }
}
