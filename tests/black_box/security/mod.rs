//! Authentication, TLS, untrusted peers, file permissions and erasure.

mod authorities;
mod erasure;
mod garbage;
mod https;
mod keys;
mod peer_rejections;
mod permissions;
