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
//! `#[worker]` and `#[workflow]` define durable jobs and workflows (module `work`).
//! `#[event]`, `#[aggregate]` and `#[projection]` define the types of an event store (module `events`).
//! `#[derive(Row)]` defines a table (module `row`).
//! `#[pipeline]` defines a pipeline (module `pipeline`).
//!
//! In reading order: `server` (parses the block), `method` (parses one method), `expand` (generates
//! the code).

mod cached;
mod call_options;
mod compiled_once;
#[expect(unreachable_pub, reason = "the file is a link to a public part of purlin-core")]
mod duration;
mod events;
mod expand;
mod method;
mod pipeline;
mod row;
mod server;
mod work;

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
///   also starts it with the process. Units: `ms`, `s`, `m`, `h`, `d`.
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

/// Turns the marked methods of an `impl` block into durable jobs, and generates a handle that
/// enqueues them.
///
/// ```text
/// #[purlin::worker(queue = "mail", at_once = 50)]
/// impl Mailer {
///     #[job(tries = 20, timeout = "30s", unique = order, rate = "10/s", per = shop)]
///     async fn receipt(&self, job: &Job, shop: u32, order: u64) -> Result<(), MailError> { .. }
///
///     #[cron("0 7 * * Mon-Fri", zone = "Europe/Berlin", missed = "once")]
///     async fn digest(&self, job: &Job) -> Result<(), MailError> { .. }
/// }
///
/// let mail = MailerJobs::work(node.jobs(), Mailer { smtp }).await?;
/// mail.receipt(shop, order).enqueue().await?;
/// ```
///
/// A marked method is `async`. It takes `&self`, optionally `&Job`, and then owned arguments. Its
/// error is a `JobError`, or any type with `Display`, which causes a retry.
///
/// The kind (`mailer.receipt`) and the argument names are stored. An argument takes serde's field
/// attributes, so `#[serde(default)]` lets jobs of an older release run without it.
///
/// # Options of `#[job]` and `#[cron]`
/// - `name = "mail.receipt"`: the kind. Set it when you rename the method.
/// - `queue`, `tries`, `timeout`, `backoff`, `priority`, `tag`, `encrypted`, `outlive_lease`: as on
///   `Kind`.
/// - `unique`, `unique = order` or `unique = (shop, order)`: refuses duplicates by all or these
///   arguments. Refine it with `unique_within = "1h"`, `unique_states = [..]` and `replace`.
/// - `limit = 5` and `rate = "100/5m"`: limits for the cluster, or for each value of `per = shop`.
/// - `zone`, `skip_unfinished`, and `missed = "skip"`, `"once"` or `"all"`: for `#[cron]` only.
///
/// # Options of `#[worker]`
/// - `queue = "mail"`: the default queue of its jobs.
/// - `at_once = 50`: the most running jobs on this node, for each of its queues.
/// - `name = "mailer"`: the prefix of its kinds.
/// - `crate = "::purlin_work"`: for crates that do not depend on `purlin`.
///
/// # Generated code
/// `MailerJobs`, as visible as the most visible marked method. `work` runs the jobs on this node,
/// `client` only enqueues them, and `worker` returns the unregistered `Worker`.
#[proc_macro_attribute]
pub fn worker(options: TokenStream, block: TokenStream) -> TokenStream {
    work::expand(&work::WORKER, options.into(), block.into()).into()
}

/// Turns an `impl` block into a durable workflow, and generates a handle that starts it.
///
/// ```text
/// #[purlin::workflow]
/// impl Checkout {
///     #[run]
///     async fn run(&self, flow: &CheckoutFlow, order: Order) -> Result<Receipt, FlowError> {
///         let held = flow.reserve(order.items).await?;
///         flow.charge(order.card, held.total).await
///     }
///
///     #[step(tries = 5, undo = release)]
///     async fn reserve(&self, step: &Step, items: Vec<Item>) -> Result<Held, JobError> { .. }
///     async fn release(&self, step: &Step, held: Held) -> Result<(), JobError> { .. }
///
///     #[step(pivot)]
///     async fn charge(&self, step: &Step, card: Card, sum: u64) -> Result<Receipt, JobError> { .. }
/// }
///
/// let checkout = CheckoutRuns::serve(node.workflows(), Checkout { stock, bank }).await?;
/// checkout.start(order_id, order).await?;
/// ```
///
/// # The block's methods
/// Their signatures follow the rules of [`macro@worker`].
/// - `#[run]`, exactly one: calls the steps through `&CheckoutFlow`. It may run many times, so it
///   must have no effects of its own. If it returns an error, the steps are undone in reverse.
/// - `#[step]`: options `name`, `tries`, `timeout`, `backoff`, `undo = METHOD`, `pivot` and
///   `strict`, as on `StepOptions`.
/// - `#[undo]`: takes the step's result, or nothing. Options `name`, `tries`, `timeout`, `backoff`
///   and `by_key`, with which it takes the result as an `Option`. The attribute is needed only for
///   options, or to keep an undo that no step names any more.
///
/// # Options of `#[workflow]`
/// - `name = "checkout"`: the kind.
/// - `version = EXPR`: text that is hashed with the block and the package's version to identify the
///   code. Change it if a deploy changes only types or functions outside the block.
/// - `pin = EXPR`: the name of this release. Its workflows run only on nodes of the same release.
/// - `signals = [Approval, Refusal]`: the only types that `signal` sends and receives. `start` and
///   `find` then return a `TypedHandle`.
/// - `queue`, `at_once`, `priority`, `tag`, `encrypted`, `limit`, `rate`, `per` and `crate`: as for
///   [`macro@worker`].
///
/// # Generated code
/// `CheckoutFlow`, which dereferences to `Flow` and has a method for each step. `CheckoutRuns`,
/// with `serve`, `client`, `workflow`, `start`, `prepare`, `find` and `child`.
#[proc_macro_attribute]
pub fn workflow(options: TokenStream, block: TokenStream) -> TokenStream {
    work::expand(&work::WORKFLOW, options.into(), block.into()).into()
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
/// If calls for one key overlap, on any nodes, the key is evicted instead, because the order of
/// their writes is unknown. If the call is dropped, panics or returns a Purlin error with an unknown
/// outcome, its write may still take effect. The key is then evicted at once, and again for 32 s.
/// Any other error leaves the cache unchanged.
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

/// Makes a struct the type of an event. Its fields are stored as JSON, so it must derive serde's
/// `Serialize` and `Deserialize`.
///
/// ```text
/// #[purlin::event(tag = student, tag = course, upcast = [add_course])]
/// #[derive(Serialize, Deserialize)]
/// struct Enrolled { student: u32, course: u32 }
/// ```
///
/// # Options
/// - `name = "Enrolled"`: the stored type. Set it when you rename the struct.
/// - `tag = student`: adds the tag `student:VALUE`. It may be repeated.
/// - `subject = student`: encrypts the data with the key of the subject `student:VALUE`, so that it
///   can be forgotten.
/// - `upcast = [first_to_second, second_to_third]`: functions from each earlier struct to the next.
///   The schema version is their number plus one.
/// - `crate = path`: the path of `purlin::events`.
#[proc_macro_attribute]
pub fn event(options: TokenStream, item: TokenStream) -> TokenStream {
    events::event(options.into(), item.into()).into()
}

/// Makes a type an aggregate: its commands decide on events, and its events change its state.
///
/// ```text
/// #[purlin::aggregate(snapshot = "500 events")]
/// impl Account {
///     #[command]
///     fn withdraw(&self, sum: u64) -> Result<Withdrawn, Refused> { .. }
///
///     #[apply]
///     fn withdrawn(&mut self, event: &Withdrawn) { .. }
/// }
///
/// AccountHandle::of(&scope, "ada").withdraw(5).await?;
/// Account::given(Deposited { sum: 3 }).withdraw(5).refused(Refused::TooLittle);
/// ```
///
/// The type implements `Default`, `Serialize` and `Deserialize`. A command takes `&self` and owned
/// arguments that implement `Clone`, because it runs again after a conflict. It returns one event,
/// or an `Option`, a `Vec` or a tuple of events. Neither kind of method may have other effects.
///
/// # Options
/// - `name = "account"`: the stream of the identity `ada` is `account-ada`. Set it when you rename
///   the type.
/// - `snapshot = "500 events"`: stores the state after this many events.
/// - `snapshot_version = 2`: snapshots of other versions are ignored. A change within an `#[apply]` is
///   noticed without it. Raise it when the fields change, or a function that an `#[apply]` calls.
/// - `crate = path`: the path of `purlin::events`.
#[proc_macro_attribute]
pub fn aggregate(options: TokenStream, item: TokenStream) -> TokenStream {
    events::aggregate(options.into(), item.into()).into()
}

/// Makes a type a projection, which builds a read model from events.
///
/// ```text
/// #[purlin::projection(lanes = 4, batch = 500)]
/// impl Balances {
///     #[on]
///     async fn withdrawn(&self, tx: &mut Tx, at: &Event, event: Withdrawn) -> Result<(), EventError> { .. }
/// }
///
/// let running = scope.project(Balances).await?;
/// ```
///
/// An `#[on]` method takes `&self`, the transaction, optionally `&Event`, and the decoded event. The
/// transaction is `&mut Tx` for values in the scope, `&mut Transaction` for tables, or
/// `&mut PgConnection` for your database. One `#[setup]` method with only the transaction prepares the
/// empty read model. Errors must implement `Display`.
///
/// # Options
/// - `name = "balances"`: the stored name. Set it when you rename the type.
/// - `version = 2`: raise it to build the read model again, beside the live one.
/// - `lanes = 4`: handles this many batches at once. Events of one stream share a lane, or with
///   `lane_tag = "customer:"` those with the same such tag.
/// - `batch = 500`: the most events in one transaction.
/// - `on_failure = "retry"`, `"park"` or `"skip"`, and `tries = 5` before the latter two.
/// - `crate = path`: the path of `purlin::events`.
#[proc_macro_attribute]
pub fn projection(options: TokenStream, item: TokenStream) -> TokenStream {
    events::projection(options.into(), item.into()).into()
}

/// Makes a struct the row of a table. It is stored as JSON, so it must derive serde's `Serialize` and
/// `Deserialize`.
///
/// ```text
/// #[derive(purlin::Row, Serialize, Deserialize)]
/// #[row(table = "users", index = (city, age))]
/// struct User {
///     #[row(key)]
///     id: u64,
///     #[row(unique)]
///     email: String,
///     city: String,
///     age: u8,
/// }
/// ```
///
/// # Options of a field
/// - `key`: part of the key. Several such fields form a tuple, in their order.
/// - `index`, `unique`: an index of this field. A unique one refuses a second row with its value.
///
/// # Options of the struct
/// - `table = "users"`: the stored name, or `"GROUP.users"` for a table in another group. The default
///   is the struct's name in snake case.
/// - `index = (city, age)`, `unique = (shop, number)`: compound indexes. They may be repeated.
/// - `upgrade = [first_to_second, second_to_third]`: functions from each earlier struct to the next.
///   The version of the rows is their number plus one.
/// - `crate = path`: the path of `purlin::tables`.
#[proc_macro_derive(Row, attributes(row))]
pub fn row(item: TokenStream) -> TokenStream {
    row::expand(item.into()).into()
}

/// Makes a type convertible into a `Pipeline`, whose source, steps and sinks are its marked methods.
///
/// ```text
/// #[purlin::pipeline(on_failure = "halt")]
/// impl Billing {
///     #[source]
///     fn orders(&self) -> impl Source { .. }
///
///     #[lane]
///     fn customer(order: &Order) -> u64 { order.customer }
///
///     #[each(at_once = 32, tries = 5)]
///     async fn price(&self, order: Order) -> Result<Priced, PriceError> { .. }
///
///     #[batch(size = 500, within = "200ms")]
///     async fn store(&self, orders: Vec<Priced>) -> Result<(), DbError> { .. }
/// }
///
/// let billing = node.pipelines().start(Billing { db })?;
/// ```
///
/// # The block's methods
/// Each takes `&self` or no receiver. Steps run in the order in which they are written.
/// - `#[source]`, exactly one: returns the source.
/// - `#[lane]`: returns the lane of a message as it was read. Order holds within a lane.
/// - `#[each]`: a step that changes a value. `#[filter_map]` may also drop it, by returning `Ok(None)`.
/// - `#[filter]`: a step that takes a reference, and drops the value by returning `false`.
/// - `#[batch]`: writes a `Vec` of values. `#[sink]` returns a connector that writes them. Each of these
///   gets every value, and the source is acknowledged after all have accepted it.
///
/// # Options of `#[pipeline]`
/// A value may use `self`, unless it must be a string.
/// - `name = "billing"`: the stored name. Set it when you rename the type.
/// - `on_failure = "dead_letter"`, `"retry"` or `"halt"`.
/// - `at_once`, `tries`, `backoff = "100ms"`, `timeout = "60s"`, `rate = "100/s"`: as on `Pipeline`. They
///   apply to all steps together. One `#[each]` or `#[filter_map]` may give them instead.
/// - `unordered`, `in_flight`, `in_flight_bytes`, `spill_bytes`: as on `Pipeline`.
/// - `crate = path`: the path of `purlin::pipelines`.
///
/// # Options of `#[batch]` and `#[sink]`
/// - `name = "store"`: part of the sink's idempotency keys. Set it when you rename the method. A step
///   takes a `name` too.
/// - `size`, `bytes`, `within = "200ms"`, `at_once`, `timeout = "30s"`, `guard`: as on `Route`.
/// - `when = is_large`, `key = shop`: as on `Route`. Give a method of the block, or a closure.
#[proc_macro_attribute]
pub fn pipeline(options: TokenStream, block: TokenStream) -> TokenStream {
    pipeline::expand(options.into(), block.into()).into()
}

/// Compiles the body of an async method only in its own crate, for one allocation in each call.
///
/// Each crate that awaits a plain `async fn` compiles its body again, with all that the body awaits. Use
/// this attribute in Purlin's crates on a method that waits for I/O and that other crates reach. Its crate
/// must depend on `purlin-core`.
#[doc(hidden)]
#[proc_macro_attribute]
pub fn compiled_once(_options: TokenStream, method: TokenStream) -> TokenStream {
    let method = syn::parse_macro_input!(method as syn::ImplItemFn);
    compiled_once::expand(method).unwrap_or_else(syn::Error::into_compile_error).into()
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
