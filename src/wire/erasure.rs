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
//! | `erased:ID` | the receipt, which replaces all other parts |

use crate::model::erasure::{ErasureId, Part};
use crate::model::ids::Key;

/// Key prefix of the parts of pending erasures.
pub const PENDING_PREFIX: &str = "erasing:";
/// Key prefix of receipts.
pub const RECEIPT_PREFIX: &str = "erased:";

/// The value of a register.
pub type StoredPart = (ErasureId, Part);

/// Returns the key of the register that stores `part`.
#[must_use]
pub fn key_of(id: ErasureId, part: &Part) -> Key {
    let text = match part {
        Part::Job(_) => format!("{PENDING_PREFIX}{id}"),
        Part::Cutoff(region, _) => format!("{PENDING_PREFIX}{id}:cutoff:{region}"),
        Part::Deletions(node, _) => format!("{PENDING_PREFIX}{id}:deletions:{node}"),
        Part::Node(node, _) => format!("{PENDING_PREFIX}{id}:node:{node}"),
        Part::Region(region, _) => format!("{PENDING_PREFIX}{id}:region:{region}"),
        Part::Placement(placement, _) => format!("{PENDING_PREFIX}{id}:placement:{placement}"),
        Part::Receipt(_) => format!("{RECEIPT_PREFIX}{id}"),
    };
    Key::new(&text).expect("IDs and names are short enough for a key")
}
