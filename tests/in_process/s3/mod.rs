//! Tests of the S3 API.

mod access_logs;
mod acl;
mod audit;
mod bindings;
mod buckets;
mod conditions;
mod copy;
mod habits;
mod imports;
mod integrity;
mod lifecycle;
mod multipart;
mod objects;
mod policy_context;
mod pools;
mod quota;
mod retries;
mod routing;
mod search;
mod sharing;
mod signatures;
mod storage_class;
mod sts;
mod versions;
mod websites;
