//! openraft's runtime: tokio with seeded randomness and deterministic wake-ups.
//!
//! Election timeouts are random, and tokio's watch channel wakes waiters in random order. Either
//! would make simulations with the same seed diverge. Here each task has a generator forked from
//! its parent's, and watchers wake in queue order ([`purlin_core::watch`]).

use std::{
    cell::Cell,
    fmt,
    future::Future,
    ops::{Add, AddAssign, Sub, SubAssign},
    sync::Arc,
    time::Duration,
};

use openraft::async_runtime::{
    self, AsyncRuntime, Mpsc, MpscReceiver, MpscSender, MpscWeakSender, OneshotSender, RecvError,
    Watch, WatchReceiver, WatchSender, mpsc, oneshot, watch,
};
use purlin_core::watch as queue;
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::task::futures::TaskLocalFuture;

tokio::task_local! {
    static SEED: Cell<u64>;
}

/// The factor by which openraft's timeouts, which apply to vote requests, are extended. openraft
/// would wait only for the minimum election timeout. On a busy node all votes take longer, and a
/// late vote is still valid if its term matches.
pub(super) const VOTE_TIMEOUT_FACTOR: u32 = 16;

/// Runs `future`, and the tasks it spawns, with randomness derived from `seed`.
pub(super) fn seeded<F: Future>(seed: u64, future: F) -> TaskLocalFuture<Cell<u64>, F> {
    SEED.scope(Cell::new(seed), future)
}

/// Returns this task's next random number. Constant outside [`seeded`], where nothing needs one.
fn draw() -> u64 {
    SEED.try_with(|seed| {
        let mixed = splitmix(seed.get());
        seed.set(seed.get().wrapping_add(GOLDEN));
        mixed
    })
    .unwrap_or(GOLDEN)
}

const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// Steele, Lea and Flood 2014.
fn splitmix(seed: u64) -> u64 {
    let mixed = seed.wrapping_add(GOLDEN);
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

pub(super) struct Runtime;

impl fmt::Debug for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("tokio, seeded")
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: Send + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = Instant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + Send> = tokio::time::Timeout<T>;
    type ThreadLocalRng = StdRng;
    type Mpsc = Channel;
    type Watch = Value;
    type Oneshot = Once;
    type Mutex<T: Send + 'static> = Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        tokio::spawn(seeded(draw(), super::without_logs(future)))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        tokio::time::sleep(duration)
    }

    fn sleep_until(deadline: Instant) -> Self::Sleep {
        tokio::time::sleep_until(deadline.0)
    }

    fn timeout<R, F: Future<Output = R> + Send>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        // Outside openraft's own tasks a caller is waiting, so the timeout is not extended.
        let stretch = SEED.try_with(|_| VOTE_TIMEOUT_FACTOR).unwrap_or(1);
        tokio::time::timeout(duration * stretch, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(
        deadline: Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(deadline.0, future)
    }

    /// openraft calls this to add proposals to a batch. The first proposer wakes openraft's task
    /// ahead of the others that are ready to run, so this lets them run. It waits for no later ones.
    async fn mpsc_recv_deadline<T: Send>(
        receiver: &mut Receiver<T>,
        deadline: Instant,
    ) -> Result<T, mpsc::TryRecvError> {
        if receiver.0.is_empty() && tokio::time::Instant::now() < deadline.0 {
            tokio::task::yield_now().await;
        }
        receiver.try_recv()
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> StdRng {
        StdRng::seed_from_u64(draw())
    }

    fn new(_threads: usize) -> Self {
        Self
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        tokio::runtime::Handle::current().block_on(future)
    }
}

/// A moment of tokio's clock, which is virtual in a simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Instant(pub(super) tokio::time::Instant);

impl Add<Duration> for Instant {
    type Output = Self;
    fn add(self, by: Duration) -> Self {
        Self(self.0 + by)
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, by: Duration) {
        self.0 += by;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;
    fn sub(self, by: Duration) -> Self {
        // On a recently started clock, the result could lie before the clock's origin.
        Self(self.0.checked_sub(by).unwrap_or(self.0))
    }
}

impl Sub for Instant {
    type Output = Duration;
    fn sub(self, earlier: Self) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, by: Duration) {
        *self = *self - by;
    }
}

impl async_runtime::Instant for Instant {
    fn now() -> Self {
        Self(tokio::time::Instant::now())
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(duration).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(duration).map(Self)
    }
}

/// Bounded queues of messages.
#[derive(Debug)]
pub(super) struct Channel;

pub(super) struct Sender<T>(tokio::sync::mpsc::Sender<T>);
pub(super) struct Receiver<T>(tokio::sync::mpsc::Receiver<T>);
pub(super) struct WeakSender<T>(tokio::sync::mpsc::WeakSender<T>);

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Clone for WeakSender<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl Mpsc for Channel {
    type Sender<T: Send> = Sender<T>;
    type Receiver<T: Send> = Receiver<T>;
    type WeakSender<T: Send> = WeakSender<T>;

    fn channel<T: Send>(buffer: usize) -> (Sender<T>, Receiver<T>) {
        let (sender, receiver) = tokio::sync::mpsc::channel(buffer);
        (Sender(sender), Receiver(receiver))
    }
}

impl<T: Send> MpscSender<Channel, T> for Sender<T> {
    async fn send(&self, message: T) -> Result<(), mpsc::SendError<T>> {
        self.0.send(message).await.map_err(|refused| mpsc::SendError(refused.0))
    }

    fn downgrade(&self) -> WeakSender<T> {
        WeakSender(self.0.downgrade())
    }
}

impl<T: Send> MpscReceiver<T> for Receiver<T> {
    async fn recv(&mut self) -> Option<T> {
        self.0.recv().await
    }

    fn try_recv(&mut self) -> Result<T, mpsc::TryRecvError> {
        self.0.try_recv().map_err(|error| match error {
            tokio::sync::mpsc::error::TryRecvError::Empty => mpsc::TryRecvError::Empty,
            tokio::sync::mpsc::error::TryRecvError::Disconnected => {
                mpsc::TryRecvError::Disconnected
            }
        })
    }
}

impl<T: Send> MpscWeakSender<Channel, T> for WeakSender<T> {
    fn upgrade(&self) -> Option<Sender<T>> {
        self.0.upgrade().map(Sender)
    }
}

/// Oneshot channels.
#[derive(Debug)]
pub(super) struct Once;

pub(super) struct OnceSender<T>(tokio::sync::oneshot::Sender<T>);

impl oneshot::Oneshot for Once {
    type Sender<T: Send> = OnceSender<T>;
    type Receiver<T: Send> = tokio::sync::oneshot::Receiver<T>;
    type ReceiverError = tokio::sync::oneshot::error::RecvError;

    fn channel<T: Send>() -> (OnceSender<T>, tokio::sync::oneshot::Receiver<T>) {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        (OnceSender(sender), receiver)
    }
}

impl<T: Send> OneshotSender<T> for OnceSender<T> {
    fn send(self, message: T) -> Result<(), T> {
        self.0.send(message)
    }
}

/// Watch channels that wake their waiters in order.
#[derive(Debug)]
pub(super) struct Value;

pub(super) struct ValueSender<T>(Arc<queue::Sender<T>>);
pub(super) struct ValueReceiver<T>(queue::Receiver<T>);

impl<T> Clone for ValueSender<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Clone for ValueReceiver<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl Watch for Value {
    type Sender<T: Send + Sync> = ValueSender<T>;
    type Receiver<T: Send + Sync> = ValueReceiver<T>;
    type Ref<'a, T: Send + 'a> = queue::Ref<'a, T>;

    fn channel<T: Send + Sync>(first: T) -> (ValueSender<T>, ValueReceiver<T>) {
        let (sender, receiver) = queue::channel(first);
        (ValueSender(Arc::new(sender)), ValueReceiver(receiver))
    }
}

impl<T: Send + Sync> WatchSender<Value, T> for ValueSender<T> {
    fn send(&self, value: T) -> Result<(), watch::SendError<T>> {
        // Unlike tokio's, this send succeeds without receivers. Nothing depends on that error.
        drop(self.0.send_replace(value));
        Ok(())
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        self.0.send_if_modified(modify)
    }

    fn borrow_watched(&self) -> queue::Ref<'_, T> {
        self.0.borrow()
    }

    fn subscribe(&self) -> ValueReceiver<T> {
        ValueReceiver(self.0.subscribe())
    }
}

impl<T: Send + Sync> WatchReceiver<Value, T> for ValueReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        self.0.changed().await.map_err(|queue::Closed| RecvError(()))
    }

    fn borrow_watched(&self) -> queue::Ref<'_, T> {
        self.0.borrow()
    }

    fn borrow_and_update(&mut self) -> queue::Ref<'_, T> {
        self.0.borrow_and_update()
    }
}

/// A lock that is held across awaits.
pub(super) struct Mutex<T>(tokio::sync::Mutex<T>);

impl<T: Send + 'static> async_runtime::Mutex<T> for Mutex<T> {
    type Guard<'a> = tokio::sync::MutexGuard<'a, T>;

    fn new(value: T) -> Self {
        Self(tokio::sync::Mutex::new(value))
    }

    async fn lock(&self) -> Self::Guard<'_> {
        self.0.lock().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what a batch that may grow for `limit` receives from a proposer that is ready after `delay`.
    async fn batched(delay: Option<Duration>, limit: Duration) -> Option<u8> {
        let (sender, mut receiver) = Channel::channel(1);
        tokio::spawn(async move {
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            sender.send(7).await
        });
        let deadline = Instant(tokio::time::Instant::now() + limit);
        Runtime::mpsc_recv_deadline(&mut receiver, deadline).await.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_takes_the_ready_proposers_and_waits_for_no_others() {
        let limit = Duration::from_secs(1);
        assert_eq!(batched(None, limit).await, Some(7));
        assert_eq!(batched(Some(limit / 2), limit).await, None);
        assert_eq!(batched(None, Duration::ZERO).await, None);
    }
}
