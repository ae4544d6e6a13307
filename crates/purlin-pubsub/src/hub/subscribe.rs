//! Adds and removes local subscriptions.

use std::sync::{Arc, atomic::Ordering};

use crate::{
    error::SubscribeError,
    hub::{Hub, Place},
    inbox::Inbox,
    options::{METADATA_BYTES_MAX, SubscribeOptions, SubscriptionId},
    pattern::Pattern,
    queue::Closed,
    roster::Roster,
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
        let inbox = Arc::new(Inbox::new(id, pattern, options));
        if inbox.pushes_back() {
            self.push_back.lock().push(Arc::downgrade(&inbox));
        }
        // Register before announcing, so that a peer's first message finds the subscription.
        let place = self.list(&inbox);
        if self.announcer.lock().subscribed(&inbox.pattern) {
            self.announce.notify_one();
        }
        let subscription = Subscription::new(inbox, Arc::clone(self), place);
        // A concurrent shutdown may have missed this subscription.
        if self.closed.load(Ordering::Acquire) {
            return Err(SubscribeError::ShutDown);
        }
        Ok(subscription)
    }

    fn list(&self, inbox: &Arc<Inbox>) -> Place {
        if let Some(topic) = inbox.pattern.as_topic() {
            let slot = self.slot(&topic);
            slot.roster.add(Arc::clone(inbox));
            return Place::Topic(slot);
        }
        let mut tables = self.tables.write();
        match tables.patterns.get(&inbox.pattern) {
            Some(roster) => roster.add(Arc::clone(inbox)),
            None => {
                let roster = Arc::new(Roster::default());
                roster.add(Arc::clone(inbox));
                tables.patterns.insert(&inbox.pattern, roster);
                self.invalidate_all();
            }
        }
        Place::Pattern
    }

    pub(crate) fn unsubscribe(&self, inbox: &Arc<Inbox>, place: &Place) {
        inbox.close(Closed::Unsubscribed);
        match place {
            Place::Topic(slot) => slot.roster.remove(inbox),
            Place::Pattern => {
                let mut tables = self.tables.write();
                let roster = tables
                    .patterns
                    .get(&inbox.pattern)
                    .expect("a pattern stays while it has subscribers");
                roster.remove(inbox);
                if roster.is_empty() {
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
        self.closed.store(true, Ordering::Release);
        for slot in self.registry.sorted() {
            slot.roster.for_each(|inbox| inbox.close(Closed::ShutDown));
        }
        let everything =
            |roster: &Arc<Roster>| roster.for_each(|inbox| inbox.close(Closed::ShutDown));
        self.tables.read().patterns.for_each(everything);
        self.announcer.lock().withdraw();
        self.flush_interest();
        // The announcing task finds the hub shut down and ends.
        self.announce.notify_one();
    }
}
