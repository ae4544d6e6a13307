//! The deliberate bug that the scenario `pipelines` must detect. Its other tests are beside the scenario.

use crate::events::assert_detected;

#[test]
fn a_message_that_is_settled_before_its_write_is_detected() {
    assert_detected("pipelines", "acknowledge-before-sink", "no message is lost", 3);
}
