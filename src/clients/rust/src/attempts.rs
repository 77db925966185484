//! Retries and failover for one call.
//!
//! Invariant: once a write that is not repeatable may have run in a region, it is sent to no other
//! region, because idempotency keys are local to a region.

use hyper::header::AUTHORIZATION;
use tokio::time::{Instant, sleep};

use crate::node::{Request, backoff};
use crate::session::Scope;
use crate::{Client, ClientError, Consistency};

/// The properties of a write that determine how it is retried.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Idempotency<'a> {
    pub(crate) key: &'a str,
    /// Whether the write may be applied in two regions.
    pub(crate) is_repeatable: bool,
}

pub(crate) struct Attempts<'a> {
    client: &'a Client,
    write: Option<Idempotency<'a>>,
    started: Instant,
    /// Number of failed attempts per endpoint.
    failures: Vec<u32>,
    /// The first region in which the write may have run.
    uncertain_region: Option<String>,
    /// The endpoint of the current attempt.
    pub(crate) index: usize,
    region: String,
}

impl<'a> Attempts<'a> {
    pub(crate) async fn start(
        client: &'a Client,
        write: Option<Idempotency<'a>>,
    ) -> Result<Self, ClientError> {
        let mut attempts = Self {
            client,
            write,
            started: Instant::now(),
            failures: vec![0; client.router.nodes.len()],
            uncertain_region: None,
            index: 0,
            region: String::new(),
        };
        attempts.choose().await?;
        Ok(attempts)
    }

    async fn choose(&mut self) -> Result<(), ClientError> {
        let Client {
            router,
            config,
            region,
            ..
        } = self.client;
        router.refresh().await;
        let is_pinned = self.write.is_some_and(|write| !write.is_repeatable);
        let required = self
            .uncertain_region
            .as_deref()
            .filter(|_| is_pinned)
            .or(region.as_deref());
        let chosen = router.choose(&self.failures, required, config.preferred_region.as_deref());
        (self.index, self.region) = chosen.ok_or_else(|| {
            self.give_up(ClientError::Unreachable {
                endpoint: required.unwrap_or_default().to_owned(),
                reason: "no endpoint has reported this region".to_owned(),
            })
        })?;
        Ok(())
    }

    /// Returns `request` with the headers for the current attempt.
    pub(crate) async fn prepare(&self, request: &Request, scope: &Scope) -> Result<Request, ClientError> {
        let (mut request, config) = (request.clone(), &self.client.config);
        if let Some(credentials) = &config.credentials {
            let authorization = credentials.authorization().await;
            request
                .headers
                .insert(AUTHORIZATION, authorization.map_err(|error| self.give_up(error))?);
        }
        if !matches!(scope, Scope::None) {
            let session = self.client.session.lock().header(scope, &self.region);
            request.set_header("atoll-session", (!session.is_empty()).then_some(&session))?;
            request.set_header("atoll-consistency", config.consistency.map(Consistency::as_str))?;
            request.set_header("idempotency-key", self.write.map(|write| write.key))?;
        }
        Ok(request)
    }

    /// Selects the next endpoint and waits for the backoff, or returns the error that ends the
    /// call.
    pub(crate) async fn retry(&mut self, error: ClientError) -> Result<(), ClientError> {
        self.client.router.report(self.index, &error);
        let is_internal = matches!(&error, ClientError::Rejected { problem, .. } if problem.is_internal());
        if error.may_have_run() || is_internal {
            self.uncertain_region.get_or_insert_with(|| self.region.clone());
        }
        if !(error.is_temporary() || is_internal || matches!(error, ClientError::Untrusted { .. })) {
            return Err(self.give_up(error));
        }
        // A rate limit is no reason to change regions.
        if !error.is_rate_limited() {
            self.failures[self.index] += 1;
            self.choose().await?;
        }
        let delay = match self.failures[self.index] {
            0 if !error.is_rate_limited() => std::time::Duration::ZERO,
            failures => backoff::delay(failures, error.retry_after(), backoff::jitter()),
        };
        if self.started.elapsed() + delay >= self.client.config.timeout {
            return Err(self.give_up(error));
        }
        sleep(delay).await;
        Ok(())
    }

    fn give_up(&self, error: ClientError) -> ClientError {
        match (self.write, &self.uncertain_region) {
            // The region stores a failed precondition as the outcome of the idempotency key.
            (Some(write), Some(region)) if error.code() != Some("precondition_failed") => {
                ClientError::OutcomeUnknown {
                    region: region.clone(),
                    idempotency_key: write.key.to_owned(),
                    source: Box::new(error),
                }
            }
            _ => error,
        }
    }
}
