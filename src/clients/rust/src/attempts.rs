//! Retries and failover for one call.
//!
//! Invariant: once a write may have run in a region, it runs in no other region, because outcomes
//! replicate asynchronously. An endpoint can lead to another region at any time, so nodes enforce
//! the invariant through `Atoll-Expect-Region`.
//!
//! A redirect only selects among the configured endpoints. Its URLs are never used, so a response
//! cannot direct credentials or data to another server.

use hyper::header::AUTHORIZATION;
use tokio::time::{Instant, sleep};

use crate::node::{Request, backoff};
use crate::session::Scope;
use crate::{Client, ClientError, Consistency};

/// Number of region changes that a call follows without backing off.
const REDIRECTS_MAX: u32 = 2;
/// Limits the backoff to 1.6 s, so that a call resumes soon after a DNS failover.
const BACKOFF_STEPS_MAX: u32 = 5;

pub(crate) struct Attempts<'a> {
    client: &'a Client,
    namespace: &'a str,
    /// Present if the call writes records.
    idempotency_key: Option<&'a str>,
    started: Instant,
    /// Number of failed attempts per endpoint.
    failures: Vec<u32>,
    redirects: u32,
    /// The first region in which the write may have run.
    uncertain_region: Option<String>,
    /// The endpoint of the current attempt.
    pub(crate) index: usize,
    region: String,
}

impl<'a> Attempts<'a> {
    pub(crate) async fn start(
        client: &'a Client,
        request: &'a Request,
        idempotency_key: Option<&'a str>,
    ) -> Result<Self, ClientError> {
        let mut attempts = Self {
            client,
            namespace: request.path.namespace().unwrap_or_default(),
            idempotency_key,
            started: Instant::now(),
            failures: vec![0; client.router.urls.len()],
            redirects: 0,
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
        let is_pinned = self.idempotency_key.is_some();
        let required = self
            .uncertain_region
            .as_deref()
            .filter(|_| is_pinned)
            .or(region.as_deref());
        let preferred = config.preferred_region.as_deref();
        let chosen = router.choose(self.namespace, &self.failures, required, preferred);
        (self.index, self.region) = chosen.ok_or_else(|| {
            self.give_up(ClientError::Unreachable {
                endpoint: required.unwrap_or_default().to_owned(),
                reason: "no endpoint currently leads to this region".to_owned(),
            })
        })?;
        Ok(())
    }

    /// Returns the region of the current attempt, or `None` if the endpoint has not reported it.
    fn known_region(&self) -> Option<&str> {
        (self.region != self.client.router.urls[self.index]).then_some(self.region.as_str())
    }

    /// Returns `request` with the headers for the current attempt.
    pub(crate) async fn prepare(&self, request: &Request, scope: &Scope) -> Result<Request, ClientError> {
        let mut request = request.clone();
        let config = &self.client.config;
        if let Some(credentials) = &config.credentials {
            let authorization = credentials.authorization().await;
            request
                .headers
                .insert(AUTHORIZATION, authorization.map_err(|error| self.give_up(error))?);
        }
        if !matches!(scope, Scope::None) || self.client.region.is_some() {
            // Every region rejects `?`, and reports its name in the response.
            request.set_header("atoll-expect-region", self.known_region().or(Some("?")))?;
        }
        if !matches!(scope, Scope::None) {
            let session = self.client.session.lock().header(scope, &self.region);
            request.set_header("atoll-session", (!session.is_empty()).then_some(&session))?;
            request.set_header("atoll-consistency", config.consistency.map(Consistency::as_str))?;
            request.set_header("idempotency-key", self.idempotency_key)?;
            request.set_header(
                "atoll-retry",
                self.idempotency_key.and(self.uncertain_region.as_deref()),
            )?;
        }
        Ok(request)
    }

    /// Selects the next endpoint and waits for the backoff, or returns the error that ends the
    /// call.
    pub(crate) async fn retry(&mut self, error: ClientError) -> Result<(), ClientError> {
        self.client.router.report(self.index, &error);
        let is_internal = matches!(&error, ClientError::Rejected { problem, .. } if problem.is_internal());
        let has_moved = error.code() == Some("wrong_region") || self.follow_redirect(&error).await?;
        if has_moved && self.redirects < REDIRECTS_MAX {
            self.redirects += 1;
            return self.choose().await;
        }
        if error.may_have_run() && self.known_region().is_some() {
            self.uncertain_region.get_or_insert_with(|| self.region.clone());
        }
        if !(error.is_temporary()
            || is_internal
            || has_moved
            || matches!(error, ClientError::Untrusted { .. }))
        {
            return Err(self.give_up(error));
        }
        // A rate limit is no reason to change regions.
        if !error.is_rate_limited() {
            self.failures[self.index] += 1;
            self.choose().await?;
        }
        let delay = match self.failures[self.index] {
            0 if !error.is_rate_limited() => std::time::Duration::ZERO,
            failures => backoff::delay(
                failures.min(BACKOFF_STEPS_MAX),
                error.retry_after(),
                backoff::jitter(),
            ),
        };
        if self.started.elapsed() + delay >= self.client.config.timeout {
            // The placement may have moved to other regions.
            self.client.router.set_placement(self.namespace, &[]);
            return Err(self.give_up(error));
        }
        sleep(delay).await;
        Ok(())
    }

    /// Returns whether `error` is a redirect for which a configured endpoint may be suitable.
    async fn follow_redirect(&mut self, error: &ClientError) -> Result<bool, ClientError> {
        let regions = match error {
            ClientError::Rejected { problem, .. } if problem.is_redirect() => &problem.regions,
            _ => return Ok(false),
        };
        self.client.router.set_placement(self.namespace, regions);
        self.choose().await?;
        Ok(self.known_region().is_none() || regions.contains(&self.region))
    }

    fn give_up(&self, error: ClientError) -> ClientError {
        match (self.idempotency_key, &self.uncertain_region) {
            // The region stores these rejections as the outcome of the idempotency key.
            (Some(key), Some(region))
                if !matches!(error.code(), Some("precondition_failed" | "sold_out")) =>
            {
                ClientError::OutcomeUnknown {
                    region: region.clone(),
                    idempotency_key: key.to_owned(),
                    source: Box::new(error),
                }
            }
            _ => error,
        }
    }
}
