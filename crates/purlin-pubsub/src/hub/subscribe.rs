//! Adds and removes local subscriptions.

use std::sync::{Arc, atomic::Ordering};

use crate::{
    error::SubscribeError,
    hub::{Hub, SubscriptionEntry},
    inbox::Inbox,
    options::{METADATA_BYTES_MAX, SubscribeOptions, SubscriptionId},
    pattern::Pattern,
    queue::Closed,
    subscribers::SubscriberList,
    subscription::Subscription,
};

impl Hub {
    pub(crate) fn subscribe(
        self: &Arc<Self>,
        pattern: Pattern,
        options: SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(SubscribeError::ShutDown);
        }
        if options.metadata.len() > METADATA_BYTES_MAX {
            return Err(SubscribeError::Metadata { bytes: options.metadata.len() });
        }
        let limit = self.limits.subscriptions_max.get();
        if self.subscriptions.fetch_add(1, Ordering::AcqRel) >= limit {
            self.subscriptions.fetch_sub(1, Ordering::AcqRel);
            return Err(SubscribeError::TooMany { limit });
        }
        let id = SubscriptionId(self.next_id.fetch_add(1, Ordering::Relaxed));
        let inbox = Arc::new(Inbox::new(self.clock.now(), id, pattern, options));
        if inbox.pushes_back() {
            self.push_back.lock().push(Arc::downgrade(&inbox));
        }
        // Register before announcing, so that a peer's first message finds the subscription.
        let entry = self.list(&inbox);
        let mut announcer = self.announcer.lock();
        inbox.announced_after.store(announcer.version(), Ordering::Relaxed);
        if announcer.subscribed(&inbox.pattern) {
            self.announce.notify_one();
        }
        drop(announcer);
        let subscription = Subscription::new(inbox, Arc::clone(self), entry);
        // A concurrent shutdown may have missed this subscription.
        if self.closed.load(Ordering::Acquire) {
            return Err(SubscribeError::ShutDown);
        }
        Ok(subscription)
    }

    fn list(&self, inbox: &Arc<Inbox>) -> SubscriptionEntry {
        if let Some(topic) = inbox.pattern.as_topic() {
            let slot = self.slot(&topic);
            slot.subscribers.add(Arc::clone(inbox));
            return SubscriptionEntry::Topic(slot);
        }
        let mut tables = self.tables.write();
        match tables.patterns.get(&inbox.pattern) {
            Some(subscribers) => subscribers.add(Arc::clone(inbox)),
            None => {
                let subscribers = Arc::new(SubscriberList::default());
                subscribers.add(Arc::clone(inbox));
                tables.patterns.insert(&inbox.pattern, subscribers);
                self.invalidate_all();
            }
        }
        SubscriptionEntry::Pattern
    }

    pub(crate) fn unsubscribe(&self, inbox: &Arc<Inbox>, entry: &SubscriptionEntry) {
        inbox.close(Closed::Unsubscribed);
        match entry {
            SubscriptionEntry::Topic(slot) => slot.subscribers.remove(inbox),
            SubscriptionEntry::Pattern => {
                let mut tables = self.tables.write();
                let subscribers = tables
                    .patterns
                    .get(&inbox.pattern)
                    .expect("a pattern stays while it has subscribers");
                subscribers.remove(inbox);
                if subscribers.is_empty() {
                    tables.patterns.remove(&inbox.pattern);
                    self.invalidate_all();
                }
            }
        }
        self.subscriptions.fetch_sub(1, Ordering::AcqRel);
        if self.announcer.lock().unsubscribed(&inbox.pattern) {
            self.announce.notify_one();
        }
    }

    /// Ends every subscription and refuses new ones.
    pub(crate) fn shut_down(&self) {
        if !self.closed.swap(true, Ordering::AcqRel) && self.relay.port.get().is_some() {
            self.send_farewells();
        }
        for slot in self.registry.sorted() {
            slot.subscribers.for_each(|inbox| inbox.close(Closed::ShutDown));
        }
        let everything = |subscribers: &Arc<SubscriberList>| {
            subscribers.for_each(|inbox| inbox.close(Closed::ShutDown))
        };
        self.tables.read().patterns.for_each(everything);
        self.announcer.lock().withdraw();
        self.flush_interest();
        // The announcing and relaying tasks find the hub shut down and end.
        self.announce.notify_one();
        self.relay.wake.notify_one();
    }
}
