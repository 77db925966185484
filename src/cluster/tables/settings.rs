//! Declares the records of the `_system` namespace.
//!
//! Most keys start with the generation of a namespace or tenant, so that a drop discards all kinds
//! of record together. A kind therefore has no prefix of its own, and is declared by a function.

use atoll_core::format::kms::{self, KmsRecord};
use atoll_core::format::namespace::{self, Setting, StoredSetting};
use atoll_core::format::{agreement, binding, merge_handler};
use atoll_core::model::cluster::Acceptor;
use atoll_core::model::ids::{HandlerName, KmsKeyName, Namespace, RegionId};
use atoll_core::model::namespaces::BindingState;
use bytes::Bytes;

use crate::tables::{RecordCodec, SystemRecord};

/// The encoding of records that need only a key and a timestamp.
const MARKER: RecordCodec<()> = RecordCodec::json(|()| Bytes::from_static(b"{}"), |_| Ok(()));

/// Returns the record of one setting. `stored` includes the generation.
pub fn setting_record(stored: &Namespace, setting: Setting) -> SystemRecord<StoredSetting> {
    let codec = RecordCodec::json(
        |value| namespace::encode(value).into(),
        |payload| namespace::decode(payload),
    );
    SystemRecord::new(namespace::record_of(stored, setting), codec)
}

/// Returns the record whose timestamp is the current generation of a namespace or tenant.
pub fn drop_record(dropped: &Namespace) -> SystemRecord<()> {
    SystemRecord::new(namespace::drop_record_of(dropped), MARKER)
}

/// Returns the record which proves that the generation in `stored` has started.
pub fn generation_start_record(stored: &Namespace) -> SystemRecord<()> {
    SystemRecord::new(namespace::start_record_of(stored), MARKER)
}

/// Returns the record that orders the claims to a global bucket name.
pub fn name_claim_record(bucket: &Namespace) -> SystemRecord<()> {
    SystemRecord::new(namespace::name_claim_of(bucket), MARKER)
}

/// Returns the record that binds a namespace to a placement. `tenant` includes the generation.
pub fn binding_record(tenant: Option<&Namespace>, bound: &Namespace) -> SystemRecord<BindingState> {
    let codec = RecordCodec::json(
        |state| binding::encode(state).into(),
        |payload| binding::decode(payload),
    );
    SystemRecord::new(binding::record_of(tenant, bound), codec)
}

const VOTE: RecordCodec<Acceptor> =
    RecordCodec::binary(agreement::encode, |payload| agreement::decode(payload));

/// Returns the record of a region's Paxos state for a subject.
pub fn vote_record(subject: &str, region: RegionId) -> SystemRecord<Acceptor> {
    SystemRecord::new(agreement::record_of(subject, region), VOTE)
}

/// Returns a sealed secret or a marker of a KMS key. `prefix` selects the tenant.
pub fn kms_record(prefix: &str, name: KmsKeyName, kind: KmsRecord) -> SystemRecord<Bytes> {
    SystemRecord::new(kms::record_of(prefix, name, kind), RecordCodec::RAW)
}

/// Returns the record of a merge handler's module. `prefix` selects the tenant.
pub fn merge_handler_record(prefix: &str, name: HandlerName) -> SystemRecord<Bytes> {
    SystemRecord::new(merge_handler::record_of(prefix, name), RecordCodec::RAW)
}
