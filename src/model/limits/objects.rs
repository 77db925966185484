//! Limits of objects, and of what S3 has around them.

use crate::model::limits::{ANSWER_BYTES_MAX, CHUNK_BYTES_MAX, VALUE_BYTES_MAX};

/// Bytes of an object that stand in its row. Below it a chunk of its own costs more than it saves, above it rows get so large that reading
/// others beside them does.
pub const OBJECT_INLINE_BYTES_MAX: usize = 16 * 1024;
/// Chunks that a row names itself: 16 MiB, and 900 bytes.
pub const OBJECT_CHUNKS_MAX: usize = 16;
/// Chunks that one manifest names: 16 GiB, and some 850 KB, which fit into a chunk.
pub const MANIFEST_CHUNKS_MAX: usize = 16 * 1024;
/// Parts of an upload, as S3 has it.
pub const UPLOAD_PARTS_MAX: usize = 10_000;
/// Manifests that a row names: one for each part of an upload, in 600 KB.
pub const OBJECT_MANIFESTS_MAX: usize = UPLOAD_PARTS_MAX;
/// Headers, metadata and tags of an object. S3 allows 8 KB of headers, metadata among them, and ten tags of 384 characters.
pub const OBJECT_TEXT_BYTES_MAX: usize = 32 * 1024;
/// Checksums of an object and its parts: a CRC of each of [`UPLOAD_PARTS_MAX`], or the SHA-256 of 2900.
pub const OBJECT_CHECKSUMS_BYTES_MAX: usize = 128 * 1024;
/// Entries of a listing of objects, versions, uploads or parts, as S3 has it.
pub const OBJECT_LISTING_MAX: usize = 1000;
/// Names of buckets, as S3 has it; at most [`NAMESPACE_BYTES_MAX`](super::NAMESPACE_BYTES_MAX).
pub const BUCKET_BYTES_MIN: usize = 3;
/// Policy, rules and whatever else people say of a bucket. All of it is one register, of [`VALUE_BYTES_MAX`], in which quotes take two bytes.
pub const BUCKET_DOCUMENTS_BYTES_MAX: usize = VALUE_BYTES_MAX / 2;
/// Bytes of a part of an upload, as S3 has it; the last one may have fewer.
pub const UPLOAD_PART_BYTES_MIN: u64 = 5 * 1024 * 1024;
/// What a client says of an object under names of its own, as S3 has it.
pub const S3_METADATA_BYTES_MAX: usize = 2 * 1024;
/// Documents that clients of S3 send: the list of [`UPLOAD_PARTS_MAX`] parts to be completed has 300 bytes for each, and that of 1000 objects to be
/// deleted less.
pub const S3_DOCUMENT_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Where an element of such a document begins or ends. A part that is to be completed has eight such places, and an empty one takes 160 bytes in memory:
/// without a limit half a million of them would fit.
pub const S3_DOCUMENT_TAGS_MAX: usize = 10 * UPLOAD_PARTS_MAX;
/// Rules of a bucket for web pages, as S3 has it. They are read for each request of a page.
pub const S3_CORS_BYTES_MAX: usize = 64 * 1024;
/// Grants of an access control list, as S3 has it.
pub const S3_GRANTS_MAX: usize = 100;
/// Rules that end objects, as S3 has it. Each is compared with all others.
pub const S3_LIFECYCLE_RULES_MAX: usize = 1000;
/// How often the rules are carried out, in milliseconds: they count in days, and whoever looks an hour after midnight finds done what they say.
pub const LIFECYCLE_INTERVAL_MS: u64 = 60 * 60 * 1000;
/// Objects that they end at a time: these share an fsync, and leave most of it to clients.
pub const EXPIRING_MAX: usize = 8;
/// Days after which an upload that nobody has finished goes, where no rule says when: whoever was interrupted has had a week.
pub const UPLOAD_DAYS_DEFAULT: u32 = 7;
/// An object in the form of a browser, which is kept in memory: a photo of a good camera. Larger ones are sent by PUT, for which an address can be
/// signed as well.
pub const S3_FORM_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Query parameters of an S3 request. Presigned URLs can carry headers as parameters.
pub const S3_PARAMETERS_MAX: usize = 256;
/// Documents with more tags are processed only after other tasks have run. A multi-object delete
/// of this size names 250 objects, and denying all of them takes about a millisecond.
pub const S3_THROTTLED_TAGS_MIN: usize = 1000;
/// Memory that one element of an S3 document can take after parsing.
pub const S3_ELEMENT_BYTES: usize = 160;
/// All other fields of such a form together: a policy, and some headers.
pub const S3_FORM_FIELDS_BYTES_MAX: usize = 64 * 1024;
/// A chunk that a client of S3 has signed, which is kept in memory until it is whole: clients sign from 64 KiB to a megabyte at once.
pub const SIGNED_CHUNK_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Buckets in one answer, as S3 has it.
pub const S3_BUCKETS_LISTED_MAX: usize = 10_000;
/// Chunks that rows have come to refer to and nobody has taken note of yet: 2 MiB. With more than these the whole index is looked through.
pub const NEW_REFERENCES_MAX: usize = 64 * 1024;

/// Bytes of an object that come in one piece: an upload, or a part of one, as S3 has it.
pub const OBJECT_UPLOAD_BYTES_MAX: u64 = 5 * 1024 * 1024 * 1024;
/// Uploads at a time that are larger than [`OBJECT_INLINE_BYTES_MAX`]; others wait, and are refused after a while. Each gathers the next chunk in
/// memory: 256 MiB.
pub const UPLOADS_MAX: usize = 256;
/// Chunks of one upload that are on their way to the disk, while the next one is gathered: the disk need not wait for the client.
pub const UPLOAD_CHUNKS_MAX: usize = 3;
/// The same of all uploads. Among three nodes each is in memory some four times, as it goes to the others: 256 MiB.
pub const STORED_CHUNKS_MAX: usize = 64;
/// Chunks of objects in memory that clients read: as much as [`ANSWER_BYTES_MAX`]. Others wait until some were sent.
pub const READ_CHUNKS_MAX: usize = ANSWER_BYTES_MAX / CHUNK_BYTES_MAX;
/// More of them for those who begin to read while slow clients have all: small objects, mostly.
pub const OPENED_CHUNKS_MAX: usize = READ_CHUNKS_MAX / 4;
/// The same of chunks that other nodes have to give first. They have places of their own, since that may take long.
pub const FETCHED_CHUNKS_MAX: usize = READ_CHUNKS_MAX / 4;
/// Chunks of one object that are read at a time: the next one, while its client gets the one before.
pub const READ_AHEAD_CHUNKS: usize = 2;
/// How long another node may take to store a chunk, and how long those that it gives may stand still.
pub const CHUNK_TIMEOUT_MS: u64 = 10_000;
/// Chunks that a node lacks and remembers, in 8 MiB. Where it lacks more, it looks for the rest when it has these, or
/// nobody had them.
pub const MISSING_CHUNKS_MAX: usize = 64 * 1024;
/// Chunks that are asked for until new ones are looked at: some seconds over a slow link.
pub const PULLED_CHUNKS_MAX: usize = 256;
/// Chunks that are asked for in one question. Of small ones all come at once, so that a region keeps up with another one far away that writes
/// thousands in a second.
pub const PULL_CHUNKS_MAX: usize = 16;
/// Questions for them at a time: 16 MiB, which fill a link of 1 Gbit/s at 100 ms.
pub const PULLS_MAX: usize = 16;
