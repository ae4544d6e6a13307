//! The overlay settings that a member announces, and the topology that follows from all of them.
//!
//! An offer travels as a label, because releases without the overlay pass labels on unchanged and
//! announce none of this name. The label exists only on the wire: no view shows it.

use std::sync::Arc;

use super::{OverlayConfig, RINGS_MAX, Topology};
use crate::swim::Meta;

const LABEL: &str = "purlin.overlay";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Offer {
    mesh_members_max: usize,
    rings: u8,
}

impl Offer {
    pub(crate) fn of(config: &OverlayConfig) -> Self {
        Self { mesh_members_max: config.mesh_members_max, rings: config.rings }
    }

    /// Returns `meta` with this offer, or `None` if that exceeds the limits of metadata.
    pub(crate) fn attach(self, meta: &Meta) -> Option<Arc<Meta>> {
        let mut meta = meta.clone();
        meta.labels.insert(LABEL.to_owned(), format!("{}/{}", self.mesh_members_max, self.rings));
        meta.check().is_ok().then(|| Arc::new(meta))
    }

    /// Takes the offer out of received metadata. A label that is no valid offer stays.
    pub(crate) fn detach(meta: &mut Arc<Meta>) -> Option<Self> {
        let (members, rings) = meta.labels.get(LABEL)?.split_once('/')?;
        let rings = rings.parse().ok().filter(|rings| (1..=RINGS_MAX).contains(rings))?;
        let offer = Self { mesh_members_max: members.parse().ok()?, rings };
        Arc::make_mut(meta).labels.remove(LABEL);
        Some(offer)
    }

    /// Returns the topology of the members that make `offers`, one each.
    pub(crate) fn topology(offers: impl IntoIterator<Item = Option<Self>>) -> Topology {
        let (mut members, mut mesh_members_max, mut rings) = (0, 0, 0);
        for offer in offers {
            let Some(offer) = offer else { return Topology::Mesh };
            members += 1;
            mesh_members_max = mesh_members_max.max(offer.mesh_members_max);
            rings = rings.max(offer.rings);
        }
        if members > mesh_members_max { Topology::Rings(rings) } else { Topology::Mesh }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::LABELS_MAX;

    fn offer(mesh_members_max: usize, rings: u8) -> Offer {
        Offer { mesh_members_max, rings }
    }

    fn meta() -> Meta {
        Meta::new("127.0.0.1:7400".parse().unwrap())
    }

    #[test]
    fn the_largest_settings_win_and_a_member_without_an_offer_keeps_the_mesh() {
        let (low, high) = (Some(offer(0, 4)), Some(offer(2, 1)));
        assert_eq!(Offer::topology([low, high]), Topology::Mesh);
        assert_eq!(Offer::topology([low, high, high]), Topology::Rings(4));
        assert_eq!(Offer::topology([low, low, low, None]), Topology::Mesh);
    }

    #[test]
    fn detaching_an_offer_restores_the_metadata() {
        let mut sent = offer(50, 4).attach(&meta()).unwrap();
        assert_eq!(Offer::detach(&mut sent), Some(offer(50, 4)));
        assert_eq!(*sent, meta());
    }

    #[test]
    fn an_invalid_label_is_no_offer_and_is_passed_on() {
        for text in ["", "50", "50/0", "50/9", "-1/4", "50/4/1"] {
            let mut meta =
                Arc::new(Meta { labels: [(LABEL.into(), text.into())].into(), ..meta() });
            assert_eq!(Offer::detach(&mut meta), None, "{text}");
            assert_eq!(meta.labels[LABEL], text);
        }
    }

    #[test]
    fn metadata_at_its_limit_carries_no_offer() {
        let labels = (0..LABELS_MAX).map(|n| (n.to_string(), String::new())).collect();
        assert_eq!(offer(50, 4).attach(&Meta { labels, ..meta() }), None);
    }
}
