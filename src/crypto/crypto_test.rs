//! Tests that nonces are unique, and that their layouts remain those of Atoll 1.0.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER;

use super::{Gcm, SharedKey, SingleUseKey};

fn zero_key() -> SingleUseKey {
    SingleUseKey::generate(|_: &[u8; 12]| [0; 32]).0
}

/// Test case 13 of the GCM specification.
#[test]
fn single_use_keys_use_the_zero_nonce() {
    let mut message = Vec::new();
    zero_key().seal(&[], &mut message);
    assert_eq!(HEXLOWER.encode(&message), "530f8afbc74536b9a963b4f1c4cb738b");
}

#[test]
fn frame_nonces_contain_the_index_and_the_last_flag() {
    let mut sealer = zero_key().into_frames();
    let mut first = vec![1];
    let mut last = vec![2];
    sealer.seal(&mut first);
    sealer.seal_last(&mut last);
    let key = Gcm::new(&[0; 32]);
    assert_eq!(key.open([0; 12], &[], first, 0), Some(vec![1]));
    assert_eq!(
        key.open([0, 0, 0, 0, 0, 0, 0, 1, 1, 0, 0, 0], &[], last, 0),
        Some(vec![2])
    );
}

#[test]
fn instances_of_a_shared_key_use_distinct_nonces() {
    let keys = [SharedKey::new(&[1; 32]), SharedKey::new(&[1; 32])];
    let mut nonces = BTreeSet::new();
    for key in keys.iter().cycle().take(1000) {
        let mut message = vec![7];
        let nonce = key.seal(b"here", &mut message);
        assert!(nonces.insert(nonce));
        assert_eq!(keys[0].open(nonce, b"here", &message), Some(vec![7]));
        assert_eq!(keys[0].open(nonce, b"there", &message), None);
    }
}
