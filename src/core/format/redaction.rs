//! Stores the parts of an erasure as registers in the `_iam` namespace.
//!
//! | key | part |
//! |---|---|
//! | `erasing:ID` | the job, which sorts before its other parts |
//! | `erasing:ID:cutoff:REGION` | a region's cutoff |
//! | `erasing:ID:deletions:NODE` | the deletes that a node wrote |
//! | `erasing:ID:node:NODE` | a node's progress |
//! | `erasing:ID:placement:PLACEMENT` | a placement's receipt, once it exists |
//! | `erasing:ID:region:REGION` | a region's progress |
//! | `erasing:ID:slots:NODE` | the slots of the pack catalog that a node has covered |
//! | `erased:ID` | the receipt, which replaces all other parts |

use crate::model::ids::Key;
use crate::model::services::{ErasureId, ErasurePart};

/// Key prefix of the parts of pending erasures.
pub const PENDING_PREFIX: &str = "erasing:";
/// Key prefix of receipts.
pub const RECEIPT_PREFIX: &str = "erased:";

/// The value of a register.
pub type StoredPart = (ErasureId, ErasurePart);

/// Returns the key of the register that stores `part`.
#[must_use]
pub fn key_of(id: ErasureId, part: &ErasurePart) -> Key {
    let text = match part {
        ErasurePart::Job(_) => format!("{PENDING_PREFIX}{id}"),
        ErasurePart::Cutoff(region, _) => format!("{PENDING_PREFIX}{id}:cutoff:{region}"),
        ErasurePart::Deletions(node, _) => format!("{PENDING_PREFIX}{id}:deletions:{node}"),
        ErasurePart::Node(node, _) => format!("{PENDING_PREFIX}{id}:node:{node}"),
        ErasurePart::Region(region, _) => format!("{PENDING_PREFIX}{id}:region:{region}"),
        ErasurePart::Placement(placement, _) => format!("{PENDING_PREFIX}{id}:placement:{placement}"),
        ErasurePart::Slots(node, _) => format!("{PENDING_PREFIX}{id}:slots:{node}"),
        ErasurePart::Receipt(_) => format!("{RECEIPT_PREFIX}{id}"),
    };
    Key::new(&text).expect("IDs and names are short enough for a key")
}
