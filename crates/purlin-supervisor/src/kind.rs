//! Child kinds, which let any node start a process from a name and encoded arguments.
//!
//! A closure cannot be sent to another node, so it cannot describe a child that must survive its
//! node. Instead the supervisor replicates the name of a [`Kind`] and the encoded arguments. Every
//! node that registered the kind can start the process. State is encoded in the same way when a
//! child moves.

use std::{fmt, future::Future, panic::AssertUnwindSafe, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use purlin_core::error::panic_message;
use purlin_core::postcard;
use purlin_process::{
    AnyProcess, CallError, ExitReason, Processes, RemoteServer, Server, SpawnError, SpawnOptions,
    shape::{self, Signature, Trailer, portable, stored, write_postcard},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::sync::oneshot;

/// Maximum length of a kind's name, in bytes.
pub const KIND_BYTES_MAX: usize = 255;

/// The limit of a child's arguments together with their names. Larger ones are stored without them.
const DESCRIBED_BYTES_MAX: usize = purlin_replica::VALUE_BYTES_MAX / 2;

/// The fencing token of one start of a child. It exceeds every earlier token of the same id known
/// to the starting node, even if the child was removed and recreated.
///
/// Pass it with the child's writes. A system that rejects tokens below the greatest it has seen is
/// safe from a replaced copy that is still running. The two sides of a partition assign tokens
/// independently. After the heal, the surviving copy has the greater token: see
/// [`core`](crate::core#conflicts).
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct FencingToken(pub u64);

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The context passed to a child when it starts.
#[derive(Debug, Clone)]
pub struct StartContext<T> {
    /// The name of the child's supervisor.
    pub supervisor: Arc<str>,
    /// The child's id.
    pub id: Arc<str>,
    /// The fencing token of this start.
    pub fence: FencingToken,
    /// The number of restarts caused by failures of the child or its node.
    pub restarts: u32,
    /// The state that the previous process handed off when it moved or went to sleep. `None` on the
    /// first start and after a failure.
    pub state: Option<T>,
}

/// Defines how to start and hand off one kind of child. Register it on every node that may run it.
///
/// ```
/// # mod purlin { pub use purlin_supervisor as supervisor; }
/// # use purlin_process::{Context, Envelope, ExitReason, Inbound, MessageKind, RemoteServer, Server, Undelivered};
/// use purlin::supervisor::{StartContext, Kind, KindError};
///
/// struct Table { seats: u32, taken: u32 }
/// # impl Server for Table {
/// #     const KIND: &'static str = "Table";
/// #     type Args = (u32, u32);
/// #     async fn init((seats, taken): (u32, u32), _: &mut Context<Self>) -> Result<Self, ExitReason> {
/// #         Ok(Table { seats, taken })
/// #     }
/// # }
/// # impl RemoteServer for Table {
/// #     fn receive(kind: MessageKind, _: &[u8], inbound: Inbound) -> Result<Envelope<Self>, Undelivered> {
/// #         Err(inbound.unknown::<Self>(kind))
/// #     }
/// # }
///
/// struct Tables;
///
/// impl Kind for Tables {
///     const NAME: &'static str = "table";
///     type Server = Table;
///     type Args = u32;
///     type State = u32;
///
///     fn args(&self, seats: u32, birth: StartContext<u32>) -> Result<(u32, u32), KindError> {
///         Ok((seats, birth.state.unwrap_or(0)))
///     }
///
///     fn hand_off(&self, table: &mut Table) -> Option<u32> {
///         Some(table.taken)
///     }
/// }
/// ```
pub trait Kind: Send + Sync + 'static {
    /// The kind's name on the wire, 1 to 255 bytes. Must be the same on all nodes.
    const NAME: &'static str;
    /// The server that a child of this kind runs.
    type Server: RemoteServer;
    /// The start arguments. They are stored and decoded at every start, possibly by another
    /// release. Fields and variants are matched by name. An older release ignores appended fields,
    /// and refuses any other part that it would lose or change.
    type Args: Serialize + DeserializeOwned + Send + 'static;
    /// The state passed to the next process when a child moves. Use `()` for none.
    ///
    /// The state lives in one node's memory and is lost if that node fails. The source node holds
    /// it until the destination confirms that the new process runs. Store data elsewhere if it must
    /// survive a crash.
    type State: Serialize + DeserializeOwned + Send + 'static;
    /// The version of `State` that this release writes. Within one version, fields and variants are matched by name.
    const STATE_VERSION: u32 = 1;
    /// Whether temporary children ([`Restart::Temporary`](purlin_process::Restart::Temporary)) of
    /// this kind must never start twice.
    ///
    /// If true, a drain waits for the child to finish instead of moving it. If its node is lost
    /// first, the child is listed as interrupted until it is released or removed. By default, a
    /// temporary child moves during a drain and is removed when its node fails.
    const RUNS_ONCE: bool = false;

    /// Builds the arguments of the server's `init`. Called for every start.
    ///
    /// # Errors
    /// The kind of failure, here or in `init`, determines the supervisor's reaction:
    ///
    /// | `args` | `init` | reaction |
    /// |---|---|---|
    /// | [`KindError::unavailable`] | any error | retried on this node indefinitely, with backoff |
    /// | [`KindError::refused`] | [`ExitReason::Stopped`] | not tried again on this node, but on others |
    /// | a panic | a panic | counts as a failure; too many failures [quarantine](crate::ChildOptions::quarantine) the child |
    fn args(
        &self,
        args: Self::Args,
        context: StartContext<Self::State>,
    ) -> Result<<Self::Server as Server>::Args, KindError>;

    /// Exports the state for the successor. Runs in the process after its last message, and later
    /// messages go to the successor. Copy the state instead of taking it, because the process keeps
    /// running if the state is too large or the handoff times out. The default returns `None`.
    fn hand_off(&self, server: &mut Self::Server) -> Option<Self::State> {
        let _ = server;
        None
    }

    /// Decodes handed-off state of version `version`, which may come from another release during an
    /// upgrade. The default accepts only the current version.
    ///
    /// # Errors
    /// [`KindError::StateVersion`] or [`KindError::State`]. The start then fails, and a moving
    /// child is restarted with its state on its previous node.
    fn state(&self, version: u32, bytes: &[u8]) -> Result<Self::State, KindError> {
        if version != Self::STATE_VERSION {
            let (kind, known) = (Self::NAME.to_owned(), Self::STATE_VERSION);
            return Err(KindError::StateVersion { kind, found: version, known });
        }
        postcard::from_bytes(bytes).map_err(|error| KindError::State {
            kind: Self::NAME.to_owned(),
            reason: error.to_string(),
        })
    }

    /// Returns the spawn options: the mailbox and the `init` and `terminate` timeouts. The name
    /// option is ignored, because the child may run on any node.
    fn options(&self) -> SpawnOptions {
        SpawnOptions::default()
    }
}

/// The reason why a kind failed to start a process.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum KindError {
    /// The kind is not registered on this node. It may be on another.
    #[error("kind {0:?} is not registered here")]
    Unknown(String),
    /// The arguments belong to another kind or to an incompatible release.
    #[error("arguments of kind {kind:?} cannot be decoded: {reason}")]
    Args {
        /// The kind.
        kind: String,
        /// The decoder's error message.
        reason: String,
    },
    /// The state has a version that this release cannot read.
    #[error("unsupported state version {found} of kind {kind:?}: this release reads {known}")]
    StateVersion {
        /// The kind.
        kind: String,
        /// The state's version.
        found: u32,
        /// The version that this release reads.
        known: u32,
    },
    /// The state cannot be decoded.
    #[error("state of kind {kind:?} cannot be decoded: {reason}")]
    State {
        /// The kind.
        kind: String,
        /// The decoder's error message.
        reason: String,
    },
    /// The kind refused the arguments with this message.
    #[error("refused: {0}")]
    Refused(String),
    /// [`Kind::args`] or `init` panicked, failed or took too long.
    #[error("start failed: {0}{mark}", mark = self.outcome().mark())]
    Start(String),
    /// The node has reached its process limit or is shutting down.
    #[error("the node cannot start a process: {0}")]
    NoRoom(String),
}

impl KindError {
    /// Reports that a dependency, such as a database, a quorum or another node, is unavailable. The
    /// start is retried indefinitely with backoff.
    ///
    /// An error returned from `init` has the same effect.
    #[must_use]
    pub fn unavailable(why: impl fmt::Display) -> Self {
        Self::Start(why.to_string())
    }

    /// Refuses the arguments on this node with the message `why`.
    #[must_use]
    pub fn refused(why: impl fmt::Display) -> Self {
        Self::Refused(why.to_string())
    }

    /// Whether the same start may succeed on the same node later.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Start(_) => true,
            Self::Unknown(_)
            | Self::Args { .. }
            | Self::StateVersion { .. }
            | Self::State { .. }
            | Self::Refused(_)
            | Self::NoRoom(_) => false,
        }
    }
}

purlin_core::outcomes!(KindError {
    Unknown | NoRoom => NotDone, RetryElsewhere(None);
    Args | StateVersion | State | Refused => NotDone, GiveUp;
    // The failed start may have had side effects.
    Start => Unknown, SameRequestIdOnly;
});

impl From<SpawnError> for KindError {
    fn from(error: SpawnError) -> Self {
        match error {
            SpawnError::Init(ExitReason::Stopped(why)) => Self::refused(why),
            SpawnError::Init(_) | SpawnError::InitTooSlow(_) => Self::Start(error.to_string()),
            _ => Self::NoRoom(error.to_string()),
        }
    }
}

/// A failed start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StartFailure {
    pub(crate) error: KindError,
    /// Whether the failure counts towards quarantine. A panic does. A returned error does not,
    /// because it reports a missing dependency.
    pub(crate) is_fault: bool,
}

impl From<KindError> for StartFailure {
    fn from(error: KindError) -> Self {
        Self { error, is_fault: false }
    }
}

impl From<SpawnError> for StartFailure {
    fn from(error: SpawnError) -> Self {
        let is_fault = matches!(error, SpawnError::Init(ExitReason::Panicked(_)));
        Self { error: error.into(), is_fault }
    }
}

/// Encoded state handed off from one process to the next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoffState {
    /// The version of the state's format.
    pub version: u32,
    /// The encoded state.
    pub bytes: Bytes,
}

/// The reason why a process's state could not be exported.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HandoffError {
    /// The request timed out, or the process exited first.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The state exceeds the size limit.
    #[error("state of {bytes} bytes exceeds limit {max}")]
    TooLarge {
        /// The encoded size in bytes.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// The state cannot be encoded.
    #[error("state cannot be encoded: {0}")]
    Encode(String),
    /// The process is of another kind.
    #[error("not a process of this kind")]
    KindMismatch,
}

/// A boxed future, as returned by trait methods.
pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A type-erased kind.
pub(crate) trait AnyKind: Send + Sync {
    /// Starts a process from encoded arguments and state.
    fn start<'a>(
        &'a self,
        processes: &'a Processes,
        args: &'a [u8],
        context: StartContext<HandoffState>,
    ) -> BoxFuture<'a, Result<AnyProcess, StartFailure>>;

    /// Whether the arguments can be decoded here.
    fn check(&self, args: &[u8]) -> Result<(), KindError>;

    /// How long its processes may take to terminate.
    fn terminate_within(&self) -> Duration;

    /// Whether its processes work only while they hold a lease.
    fn is_fenced(&self) -> bool {
        false
    }

    /// See [`Kind::RUNS_ONCE`].
    fn runs_once(&self) -> bool {
        false
    }

    /// Exports the state of `process` and stops it. If the state is too large or the handoff times
    /// out, the process keeps running unaffected.
    fn hand_off(
        self: Arc<Self>,
        process: AnyProcess,
        bytes_max: usize,
        within: Duration,
    ) -> BoxFuture<'static, Result<Option<HandoffState>, HandoffError>>;
}

impl fmt::Debug for dyn AnyKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AnyKind")
    }
}

/// The exit reason of a process that was handed off.
pub(crate) const MOVED: &str = "moved";

impl<K: Kind> AnyKind for K {
    fn start<'a>(
        &'a self,
        processes: &'a Processes,
        args: &'a [u8],
        context: StartContext<HandoffState>,
    ) -> BoxFuture<'a, Result<AnyProcess, StartFailure>> {
        let args = std::panic::catch_unwind(AssertUnwindSafe(|| {
            let StartContext { supervisor, id, fence, restarts, state } = context;
            let state = state.map(|it| decode_state(self, &it)).transpose()?;
            Kind::args(
                self,
                decode::<K>(args)?,
                StartContext { supervisor, id, fence, restarts, state },
            )
        }));
        Box::pin(async move {
            let args = args.map_err(|panic| {
                let text = panic_message(&*panic).unwrap_or_default();
                let error = KindError::Start(format!("panicked: {text}"));
                StartFailure { error, is_fault: true }
            })??;
            let options = SpawnOptions { name: None, ..self.options() };
            let process = processes.spawn_remote::<K::Server>(args, options).await?;
            Ok(process.untyped())
        })
    }

    fn check(&self, args: &[u8]) -> Result<(), KindError> {
        decode::<K>(args).map(drop)
    }

    fn terminate_within(&self) -> Duration {
        self.options().terminate_within
    }

    fn runs_once(&self) -> bool {
        K::RUNS_ONCE
    }

    fn hand_off(
        self: Arc<Self>,
        process: AnyProcess,
        bytes_max: usize,
        within: Duration,
    ) -> BoxFuture<'static, Result<Option<HandoffState>, HandoffError>> {
        Box::pin(async move {
            let process = process.downcast::<K::Server>().ok_or(HandoffError::KindMismatch)?;
            let (sender, mut receiver) = oneshot::channel();
            let visited = process.visit(
                move |server, ctx| {
                    if sender.is_closed() {
                        return;
                    }
                    let state = Kind::hand_off(&*self, server);
                    let bytes = state.map(|state| encode_state(&state, bytes_max)).transpose();
                    let is_encoded = bytes.is_ok();
                    // If the send fails, the caller has timed out and expects the process to
                    // continue.
                    if sender.send(bytes).is_ok() && is_encoded {
                        // Queued messages go to the successor.
                        ctx.stop(ExitReason::stopped(MOVED));
                    }
                },
                within,
            );
            let visited = visited.await;
            // Closing decides the race: either the state was already sent, or the process
            // continues.
            receiver.close();
            let bytes = match receiver.try_recv() {
                Ok(bytes) => bytes?,
                Err(_) => {
                    return Err(visited.expect_err("a completed visit has sent the state").into());
                }
            };
            Ok(bytes.map(|bytes| HandoffState { version: K::STATE_VERSION, bytes }))
        })
    }
}

/// Encodes handed-off state with the description of its type.
fn encode_state<T: Serialize + DeserializeOwned>(
    state: &T,
    max: usize,
) -> Result<Bytes, HandoffError> {
    check_size(state, max)?;
    let own = Signature::of::<T, ()>();
    let described = match portable::plain(state, own) {
        Some(plain) => portable::with_signature(plain, own.encoded()),
        None => portable::with_names(state).map_err(|it| HandoffError::Encode(it.to_string()))?,
    };
    match described.len() {
        bytes if bytes > max => Err(HandoffError::TooLarge { bytes, max }),
        _ => Ok(described.into()),
    }
}

/// [`Kind::state`] gets plain postcard. For the present version, that is the postcard of the present type.
fn decode_state<K: Kind>(kind: &K, state: &HandoffState) -> Result<K::State, KindError> {
    let HandoffState { version, bytes } = state;
    let Some(trailer) = Trailer::of(bytes) else { return kind.state(*version, bytes) };
    let own = Signature::of::<K::State, ()>();
    if *version != K::STATE_VERSION || portable::is_plain(bytes, own) {
        return kind.state(*version, &bytes[..trailer.postcard_bytes]);
    }
    let state = portable::read(bytes, None).map_err(|error| KindError::State {
        kind: K::NAME.to_owned(),
        reason: error.to_string(),
    })?;
    let mut plain = Vec::new();
    match write_postcard(&state, &mut plain) {
        Ok(()) => kind.state(*version, &plain),
        Err(_) => Ok(state),
    }
}

/// Measures the state without a buffer, which a huge one would fill.
fn check_size(state: &impl Serialize, max: usize) -> Result<(), HandoffError> {
    match postcard::size(state) {
        Ok(bytes) if bytes > max => Err(HandoffError::TooLarge { bytes, max }),
        size => size.map(drop).map_err(|error| HandoffError::Encode(error.to_string())),
    }
}

fn decode<K: Kind>(bytes: &[u8]) -> Result<K::Args, KindError> {
    stored::read(bytes).map_err(args_error::<K>)
}

fn args_error<K: Kind>(error: impl fmt::Display) -> KindError {
    KindError::Args { kind: K::NAME.to_owned(), reason: error.to_string() }
}

/// Whether `known`, which another release may have encoded, are the arguments `own`.
pub(crate) fn has_args<K: Kind>(known: &[u8], own: &[u8]) -> bool {
    decode::<K>(known).and_then(|args| encode_args::<K>(&args)).is_ok_and(|it| it == own)
}

/// Encodes the arguments of a child, with the fingerprint of their type.
///
/// # Errors
/// [`KindError::Args`] if encoding fails.
pub(crate) fn encode_args<K: Kind>(args: &K::Args) -> Result<Bytes, KindError> {
    let mut bytes = Vec::new();
    shape::write(args, Signature::of::<K::Args, ()>(), &mut bytes).map_err(args_error::<K>)?;
    if bytes.len() > DESCRIBED_BYTES_MAX {
        bytes = postcard::to_vec(args).map_err(args_error::<K>)?;
    }
    Ok(bytes.into())
}

#[doc(hidden)]
#[allow(deprecated, reason = "released names")]
pub use crate::deprecated::{Birth, Handed};

#[doc(hidden)]
pub use FencingToken as Fence;

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use parking_lot::Mutex;
    use purlin_process::{Context, Envelope, Inbound, MessageKind, Undelivered};

    use super::*;
    use crate::record::{Spec, SpecReader};

    struct Table;

    impl Server for Table {
        const KIND: &'static str = "Table";
        type Args = ();
        async fn init((): (), _: &mut Context<Self>) -> Result<Self, ExitReason> {
            Ok(Self)
        }
    }

    impl RemoteServer for Table {
        fn receive(
            kind: MessageKind,
            _: &[u8],
            inbound: Inbound,
        ) -> Result<Envelope<Self>, Undelivered> {
            Err(inbound.unknown::<Self>(kind))
        }
    }

    /// A kind whose handoff blocks until it receives a signal.
    struct Slow(Mutex<mpsc::Receiver<()>>);

    impl Kind for Slow {
        const NAME: &'static str = "slow";
        type Server = Table;
        type Args = ();
        type State = Vec<u8>;

        fn args(&self, (): (), _: StartContext<Vec<u8>>) -> Result<(), KindError> {
            Ok(())
        }

        fn hand_off(&self, _: &mut Table) -> Option<Vec<u8>> {
            self.0.lock().recv().ok();
            Some(vec![7; 100])
        }
    }

    #[test]
    fn an_init_that_stops_on_purpose_refuses_for_this_node() {
        let error = |reason| KindError::from(SpawnError::Init(reason));
        let refused = error(ExitReason::stopped("there is no user \"web\" here"));
        assert_eq!(refused, KindError::refused("there is no user \"web\" here"));
        assert!(error(ExitReason::failed("no luck")).is_transient());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_process_keeps_running_if_its_handoff_is_too_slow_or_too_large() {
        let (proceed, waits) = mpsc::channel();
        let kind = Arc::new(Slow(Mutex::new(waits)));
        let processes = Processes::for_tests();
        let process = processes.spawn_remote::<Table>((), SpawnOptions::default()).await.unwrap();
        let hand_off = |bytes_max, within| {
            AnyKind::hand_off(Arc::clone(&kind), process.untyped(), bytes_max, within)
        };
        let late = loop {
            match hand_off(1_000, Duration::from_millis(50)).await {
                // The request expired before the handoff began, so retry.
                Err(HandoffError::Call(CallError::Expired(_))) => {}
                receiver => break receiver,
            }
        };
        assert!(matches!(late, Err(HandoffError::Call(CallError::NoReply(_)))), "{late:?}");
        let patience = Duration::from_secs(60);
        proceed.send(()).unwrap();
        assert_eq!(process.visit(|_, _| "still running", patience).await, Ok("still running"));
        proceed.send(()).unwrap();
        let large = hand_off(100, patience).await;
        assert_eq!(large, Err(HandoffError::TooLarge { bytes: 101, max: 100 }));
        proceed.send(()).unwrap();
        let exact = encode_state(&vec![7_u8; 100], usize::MAX).unwrap().len();
        let (reason, receiver) = tokio::join!(process.exited(), hand_off(exact, patience));
        let state = receiver.unwrap().unwrap();
        assert_eq!(kind.state(state.version, &state.bytes), Ok(vec![7; 100]));
        assert_eq!(reason, ExitReason::stopped(MOVED));
    }

    struct Keeps<T>(std::marker::PhantomData<fn() -> T>);

    impl<T: Serialize + DeserializeOwned + Send + 'static> Kind for Keeps<T> {
        const NAME: &'static str = "keeps";
        type Server = Table;
        type Args = ();
        type State = T;

        fn args(&self, (): (), _: StartContext<T>) -> Result<(), KindError> {
            Ok(())
        }
    }

    struct Takes<T>(std::marker::PhantomData<fn() -> T>);

    impl<T: Serialize + DeserializeOwned + Send + 'static> Kind for Takes<T> {
        const NAME: &'static str = "takes";
        type Server = Table;
        type Args = T;
        type State = ();

        fn args(&self, _: T, _: StartContext<()>) -> Result<(), KindError> {
            Ok(())
        }
    }

    fn record_of<T: Serialize + DeserializeOwned + Send + 'static>(args: &T) -> Bytes {
        let args = encode_args::<Takes<T>>(args).unwrap();
        Spec { kind: "takes".into(), args, options: Arc::default() }.to_bytes()
    }

    fn args_in<T: Serialize + DeserializeOwned + Send + 'static>(
        record: &Bytes,
    ) -> Result<T, KindError> {
        decode::<Takes<T>>(&SpecReader::default().read_described(record).unwrap().args)
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Room<N> {
        seats: N,
        floor: u32,
    }

    #[test]
    fn arguments_keep_their_meaning_in_another_release_or_are_refused() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Reordered {
            floor: u32,
            #[serde(skip_serializing_if = "Option::is_none")]
            name: Option<String>,
            seats: u32,
        }
        let record = record_of(&Room { seats: 501_u32, floor: 2 });
        assert_eq!(args_in(&record), Ok(Room { seats: 501_i64, floor: 2 }));
        assert!(args_in::<Room<u8>>(&record).unwrap_err().to_string().contains("Room.seats"));
        let reordered =
            |name: Option<&str>| Reordered { floor: 2, name: name.map(Into::into), seats: 501 };
        assert_eq!(args_in(&record), Ok(reordered(None)));
        assert_eq!(args_in(&record_of(&reordered(None))), Ok(reordered(None)));
        let lost = args_in::<Room<u32>>(&record_of(&reordered(Some("blue"))));
        assert!(lost.unwrap_err().to_string().contains("name"));
    }

    #[test]
    fn an_older_release_ignores_only_the_fields_at_the_very_end_of_the_arguments() {
        #[derive(Serialize, Deserialize)]
        struct Longer {
            seats: u32,
            floor: u32,
            name: String,
        }
        let longer = || Longer { seats: 501, floor: 2, name: "blue".to_owned() };
        assert_eq!(
            args_in(&record_of(&(7_u8, longer()))),
            Ok((7_u8, Room { seats: 501_u32, floor: 2 }))
        );
        args_in::<(Room<u32>, u8)>(&record_of(&(longer(), 7_u8))).unwrap_err();
    }

    #[test]
    fn release_0_1_2_finds_its_own_bytes_in_described_arguments() {
        let room = Room { seats: 501_u32, floor: 2 };
        let earlier = SpecReader::default().read(&record_of(&room)).unwrap();
        assert_eq!(earlier.args, postcard::to_vec(&room).unwrap());
        assert_eq!(args_in(&earlier.to_bytes()), Ok(room));
    }

    #[test]
    fn arguments_of_two_releases_are_compared_by_their_meaning() {
        let known = encode_args::<Takes<_>>(&Room { seats: 2_u32, floor: 2 }).unwrap();
        let is_same = |seats: i32| {
            let own = encode_args::<Takes<_>>(&Room { seats, floor: 2 }).unwrap();
            stored::is_same(&known, &own) || has_args::<Takes<Room<i32>>>(&known, &own)
        };
        assert_eq!([1, 2].map(is_same), [false, true]);
    }

    #[test]
    fn a_state_keeps_its_meaning_in_another_release_or_is_refused() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Old {
            seats: u32,
            taken: u32,
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct New<N> {
            taken: N,
            seats: u32,
        }
        fn read<T: Serialize + DeserializeOwned + Send + 'static>(
            bytes: &Bytes,
        ) -> Result<T, KindError> {
            let state = HandoffState { version: 1, bytes: bytes.clone() };
            decode_state(&Keeps(std::marker::PhantomData), &state)
        }
        let old = || Old { seats: 900, taken: 501 };
        let bytes = encode_state(&old(), 1_000).unwrap();
        assert_eq!(read(&bytes), Ok(old()));
        assert_eq!(read(&bytes), Ok(New { taken: 501_i64, seats: 900 }));
        assert!(read::<New<u8>>(&bytes).unwrap_err().to_string().contains("New.taken"));
        assert_eq!(read(&postcard::to_vec(&old()).unwrap().into()), Ok(old()), "release 0.1.2");
    }
}
