//! Stores the merge handlers of each tenant and runs them within the node's limits (decision 0080).

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::merge_handlers::{self, StoredHandler};
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::tables::{SystemRecord, merge_handler_record};
use atoll_coordinator::namespaces::{BEST_EFFORT_TIMEOUT, Confirmations, SettingsStore, store_settings};
use atoll_coordinator::request::Executor;
use atoll_core::format::merge_handler::CONTENT_TYPE_PREFIX;
use atoll_core::model::ids::{HandlerName, Namespace, Tenant};
use atoll_core::model::namespaces::usage::allowance;
use atoll_core::model::records::{MergeError, MergeFailure, MergeHandler};
use atoll_core::model::request::Query;
use atoll_core::model::results::QueryResult;
use atoll_core::model::{Committed, RequestError, limits};
use atoll_runtime::admission::{Admission, Queue};
use atoll_runtime::env::store::Store;
use atoll_runtime::telemetry::NodeCounters;
use atoll_storage::Database;
use atoll_storage::partition::ReadError;
use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use crate::merge_handlers::{Module, ModuleCache, Program};

/// Timeout for each step of an administrative request.
const STEP_TIMEOUT: Duration = Duration::from_millis(limits::REQUEST_TIMEOUT_MS_DEFAULT);

/// Manages and runs merge handlers. A `tenant` of `None` selects the handlers of the namespaces
/// that have no tenant.
pub struct MergeHandlers {
    pub database: Database,
    pub namespaces: Arc<NamespaceCatalog>,
    pub counters: Arc<NodeCounters>,
    pub settings_store: Arc<SettingsStore>,
    pub confirmations: Arc<Confirmations>,
    pub executor: Arc<Executor>,
    pub(crate) compiled: Arc<ModuleCache>,
    /// Held from the check of a tenant's limits until the module is stored.
    pub(crate) upload_lock: Arc<Mutex<()>>,
}

impl MergeHandlers {
    /// Merges the siblings of a register for a read, and counts the outcome.
    ///
    /// # Errors
    /// The outer error means that this node could not run the handler, so a retry may succeed.
    pub async fn merge(
        &self,
        tenant: Option<Tenant>,
        handler: MergeHandler,
        values: Vec<Bytes>,
        admission: &Admission,
        deadline: Instant,
    ) -> Result<Result<Bytes, MergeError>, RequestError> {
        let merged = match super::input_size(&values) {
            Ok(size) => {
                // The siblings stay in memory while the request waits for a permit.
                admission.count_body(size)?;
                let work = move |program: &Program| program.merge(&values);
                self.run(tenant, handler, admission, deadline, work)
                    .await?
                    .flatten()
            }
            Err(error) => Err(error),
        };
        self.counters.merges.increment();
        if let Err(error) = &merged {
            self.counters.merge_failures[error.reason as usize].increment();
        }
        Ok(merged)
    }

    /// Loads a handler and passes it to `work` on a background thread.
    pub async fn run<T: Send + 'static>(
        &self,
        tenant: Option<Tenant>,
        handler: MergeHandler,
        admission: &Admission,
        deadline: Instant,
        work: impl FnOnce(&Program) -> T + Send + 'static,
    ) -> Result<Result<T, MergeError>, RequestError> {
        let store = Arc::clone(&self.database.store);
        let compiled = Arc::clone(&self.compiled);
        let prefix = self.namespaces.handler_prefix(tenant);
        let load_and_run = move || {
            let program = match handler {
                MergeHandler::BuiltIn(built_in) => Ok(Program::BuiltIn(built_in)),
                MergeHandler::Module(name) => {
                    let record = merge_handler_record(&prefix, name);
                    load(store.as_ref(), &compiled, tenant, &record)?.map(Program::Module)
                }
            };
            Ok(program.map(|program| work(&program)))
        };
        self.offload(admission, deadline, load_and_run).await?
    }

    /// Runs `work` at low priority under a permit. The permit is held until the work finishes, even
    /// if the client disconnects.
    async fn offload<T: Send + 'static>(
        &self,
        admission: &Admission,
        deadline: Instant,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let permit = timeout_at(deadline, admission.acquire(Queue::Merges)).await;
        let permit = permit.map_err(|_| Queue::Merges.exhausted())?;
        let running = self.database.blocking.run_background(move || {
            let _permit = permit;
            work()
        });
        Ok(running.await?)
    }

    /// Lists a tenant's modules from this node's replica, sorted by name.
    pub async fn list(&self, tenant: Option<Tenant>) -> Result<Vec<StoredHandler>, RequestError> {
        let prefix = self.namespaces.handler_prefix(tenant);
        Ok(self
            .database
            .run(move |store| merge_handlers::list(store, &prefix))
            .await??)
    }

    /// Validates a module and stores it under `name`, replacing any previous module.
    pub async fn add(
        &self,
        tenant: Option<Tenant>,
        name: HandlerName,
        module: Bytes,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        let bytes = module.clone();
        let deadline = Instant::now() + STEP_TIMEOUT;
        let compiled = self
            .offload(admission, deadline, move || Module::compile(&bytes).map(drop))
            .await?;
        compiled.map_err(|error| {
            RequestError::Invalid(format!(
                "handler {name} was not stored, because {error}; docs/guides/merge-handlers.md describes how to build a module"
            ))
        })?;
        let adding = async {
            let _guard = self.upload_lock.lock().await;
            self.check_limits(tenant, name, module.len() as u64).await?;
            self.write(tenant, name, Some(module), admission).await
        };
        self.change(name, admission, adding).await
    }

    /// Removes a module that no namespace uses.
    pub async fn remove(
        &self,
        tenant: Option<Tenant>,
        name: HandlerName,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        let removing = async {
            if !self.list(tenant).await?.iter().any(|stored| stored.name == name) {
                return Err(RequestError::NotFound(format!(
                    "there is no handler named {name}: see `atoll handler list`"
                )));
            }
            if let Some(namespace) = self.users(tenant, name).await?.first() {
                return Err(RequestError::Conflict(format!(
                    "handler {name} was not removed, because namespace {} uses it: change that \
                     namespace's conflict policy to siblings or to another handler",
                    namespace.unqualified_name()
                )));
            }
            self.write(tenant, name, None, admission).await
        };
        self.change(name, admission, removing).await
    }

    /// Returns the namespaces of all engines that use a module.
    async fn users(&self, tenant: Option<Tenant>, name: HandlerName) -> Result<Vec<Namespace>, RequestError> {
        let mut users = self.namespaces.using_handler(tenant, name);
        let placements = &self.executor.placements;
        for (placement, result) in placements.survey(tenant, Query::Summaries(tenant)).await {
            let summaries = match result {
                Some(QueryResult::Summaries(summaries)) => summaries,
                _ if placements.regions(placement).is_empty() => continue,
                _ => {
                    return Err(RequestError::unavailable(format!(
                        "handler {name} was not removed, because placement {placement} may use it and \
                         is unreachable: try again"
                    )));
                }
            };
            let using = summaries.into_iter().filter(|(namespace, summary)| {
                summary.merge_handler == Some(MergeHandler::Module(name))
                    && namespace.tenant() == tenant
                    && self.namespaces.binding(namespace).location() == Some(placement)
            });
            users.extend(using.map(|(namespace, _)| namespace));
        }
        Ok(users)
    }

    /// Runs `change` on the region's current state, then waits for reachable regions to apply it.
    async fn change(
        &self,
        name: HandlerName,
        admission: &Admission,
        change: impl Future<Output = Result<(), RequestError>>,
    ) -> Result<(), RequestError> {
        let changing = Box::pin(async {
            self.settings_store.catch_up().await?;
            change.await
        });
        timeout(STEP_TIMEOUT, changing).await.map_err(|_| {
            let reason = format!(
                "the change to handler {name} timed out and may still be applied: repeat the request"
            );
            RequestError::TimedOut {
                reason,
                committed: Committed::Unknown,
            }
        })??;
        let deadline = Instant::now() + BEST_EFFORT_TIMEOUT;
        self.confirmations
            .confirm_where_reachable(deadline, admission)
            .await;
        Ok(())
    }

    /// Checks that a tenant has room for a module. A replacement that is no larger always fits.
    async fn check_limits(
        &self,
        tenant: Option<Tenant>,
        name: HandlerName,
        size: u64,
    ) -> Result<(), RequestError> {
        let stored = self.list(tenant).await?;
        let replaced = stored
            .iter()
            .find(|handler| handler.name == name)
            .map(|handler| handler.size_bytes);
        let before: u64 = stored.iter().map(|handler| handler.size_bytes).sum();
        let after = before - replaced.unwrap_or(0) + size;
        let quota = tenant.and_then(|tenant| self.namespaces.get(&Namespace::for_tenant(tenant)).quota.bytes);
        let limit = match quota.map(allowance) {
            Some(bytes_max) if after > bytes_max.max(before) => {
                format!("{bytes_max} bytes by the tenant's quota")
            }
            _ if replaced.is_none() && stored.len() >= limits::HANDLERS_MAX => {
                format!("{} per tenant", limits::HANDLERS_MAX)
            }
            _ => return Ok(()),
        };
        Err(RequestError::Conflict(format!(
            "handler {name} was not stored, because modules are limited to {limit}: remove another handler first"
        )))
    }

    /// Stores a module without any checks, or deletes the handler if `module` is `None`.
    pub async fn write(
        &self,
        tenant: Option<Tenant>,
        name: HandlerName,
        module: Option<Bytes>,
        admission: &Admission,
    ) -> Result<(), RequestError> {
        let record = merge_handler_record(&self.namespaces.handler_prefix(tenant), name);
        let write = match module {
            Some(module) => {
                let digest = super::digest(&module);
                record.put_as(&module, format!("{CONTENT_TYPE_PREFIX}{digest}"))
            }
            None => record.delete(),
        };
        store_settings(vec![write], None, self.executor.subrequests(admission)).await
    }
}

/// Returns the compiled module of a handler. Reads the module only if its digest is not cached.
fn load(
    store: &dyn Store,
    compiled: &ModuleCache,
    tenant: Option<Tenant>,
    record: &SystemRecord<Bytes>,
) -> Result<Result<Module, MergeError>, ReadError> {
    if let Some(module) =
        merge_handlers::find(store, record.id())?.and_then(|stored| compiled.get(tenant, &stored.sha256))
    {
        return Ok(Ok(module));
    }
    Ok(match record.get(store)? {
        Some(bytes) => compiled.compile(tenant, &bytes),
        None => Err(MergeFailure::MissingHandler
            .because("no module with that name exists (upload it with `atoll handler add`)")),
    })
}
