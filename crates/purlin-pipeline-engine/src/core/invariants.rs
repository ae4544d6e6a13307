//! The check that no message is miscounted, or acknowledged while it is in flight.

use purlin_core::invariants::Violations;

use super::Core;
use crate::Stage;

impl Core {
    pub(super) fn find_violations(&self, found: &mut Violations) {
        let flights = || self.flights.iter().map(|(_, flight)| flight);
        found.compare("the size of the messages", self.bytes, flights().map(|it| it.size).sum());
        let processing = flights().filter(|it| it.stage == Stage::Processing).count();
        found.compare("the number of running steps", self.running, processing);
        for ticket in self.lanes.ready.iter().chain(self.retries.iter().map(|(_, it)| it)) {
            found.require(
                self.flights.contains(*ticket),
                format_args!("message {ticket} waits for its steps, but was removed"),
            );
        }
        for flight in flights() {
            let Some(window) = self.windows.get(&flight.arrival.assignment) else { continue };
            found.require(
                window.is_unsettled(flight.arrival.receipt),
                format_args!("{:?} of {} is settled in flight", flight.arrival.span, window.name),
            );
        }
    }
}
