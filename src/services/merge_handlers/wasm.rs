//! The WebAssembly sandbox. docs/guides/merge-handlers.md specifies the interface of a module.

use std::collections::VecDeque;

use atoll_core::model::ids::Tenant;
use atoll_core::model::limits;
use atoll_core::model::records::MergeError;
use atoll_core::model::records::MergeFailure::{
    InvalidInput, InvalidModule, InvalidOutput, OutOfFuel, OutOfMemory, Trap,
};
use bytes::Bytes;
use parking_lot::Mutex;
use wasmi::{
    CompilationMode, Config, EnforcedLimits, Engine, Memory, Store, StoreLimits, StoreLimitsBuilder,
    TrapCode, TypedFunc,
};

/// Returns the SHA-256 digest that identifies a module, in hexadecimal.
pub fn digest(module: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(ring::digest::digest(&ring::digest::SHA256, module).as_ref())
}

/// A compiled module that implements the handler interface. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Module(wasmi::Module);

/// The state of one merge. It is never reused, so no merge can affect another.
struct Instance {
    store: Store<StoreLimits>,
    memory: Memory,
    alloc: TypedFunc<u32, u32>,
    merge: TypedFunc<(u32, u32), i64>,
}

impl Module {
    /// Compiles a module, and checks that it starts and has the required exports.
    pub fn compile(bytes: &[u8]) -> Result<Self, MergeError> {
        if !bytes.starts_with(b"\0asm") {
            return Err(InvalidModule.because("the module is not in the WebAssembly binary format"));
        }
        let mut config = Config::default();
        config
            .consume_fuel(true)
            // Lazy compilation consumes fuel, so results would depend on the state of the cache.
            .compilation_mode(CompilationMode::Eager)
            .enforced_limits(EnforcedLimits::strict())
            // A branch that carries many values multiplies the size of the compiled code.
            .wasm_multi_value(false)
            .ignore_custom_sections(true)
            .set_max_recursion_depth(limits::MERGE_CALL_DEPTH_MAX)
            .set_max_stack_height(limits::MERGE_STACK_BYTES_MAX)
            .set_max_cached_stacks(0);
        // An engine frees compiled code only when it is dropped, so each module has its own.
        let module = wasmi::Module::new(&Engine::new(&config), bytes).map_err(|error| {
            InvalidModule.because(format!("the module is invalid: {:.200}", error.to_string()))
        })?;
        if let Some(import) = module.imports().next() {
            return Err(InvalidModule.because(format!(
                "the module imports {:.64}.{:.64}, but a handler cannot have imports",
                import.module(),
                import.name()
            )));
        }
        let module = Self(module);
        module.instantiate(limits::MERGE_FUEL)?;
        Ok(module)
    }

    fn instantiate(&self, fuel: u64) -> Result<Instance, MergeError> {
        let bounds = StoreLimitsBuilder::new()
            .memory_size(limits::MERGE_MEMORY_BYTES_MAX)
            .table_elements(limits::MERGE_TABLE_ELEMENTS_MAX)
            .tables(1)
            // A module must not observe whether the host could allocate memory.
            .trap_on_grow_failure(true);
        let mut store = Store::new(self.0.engine(), bounds.build());
        store.limiter(|bounds| bounds);
        store.set_fuel(fuel).expect("fuel metering is enabled");
        let instance =
            wasmi::Instance::new(&mut store, &self.0, &[]).map_err(|error| failure(&error, fuel))?;
        // Toolchains that follow the WASI reactor ABI run static constructors in this export.
        if let Ok(initialize) = instance.get_typed_func::<(), ()>(&store, "_initialize") {
            initialize
                .call(&mut store, ())
                .map_err(|error| failure(&error, fuel))?;
        }
        let missing = |export: &str| InvalidModule.because(format!("the module does not export `{export}`"));
        Ok(Instance {
            memory: instance
                .get_memory(&store, "memory")
                .ok_or_else(|| missing("memory"))?,
            alloc: instance
                .get_typed_func(&store, "alloc")
                .map_err(|_| missing("alloc(i32) -> i32"))?,
            merge: instance
                .get_typed_func(&store, "merge")
                .map_err(|_| missing("merge(i32, i32) -> i64"))?,
            store,
        })
    }

    pub(super) fn merge(&self, values: &[Bytes]) -> Result<Bytes, MergeError> {
        let length_of = |bytes: &[u8]| u32::try_from(bytes.len()).expect("the input size was checked");
        let mut input = Vec::new();
        for value in values {
            input.extend(length_of(value).to_le_bytes());
            input.extend_from_slice(value);
        }
        let length = length_of(&input);
        let fuel = limits::MERGE_FUEL + limits::MERGE_FUEL_PER_BYTE * u64::from(length);
        let Instance {
            mut store,
            memory,
            alloc,
            merge,
        } = self.instantiate(fuel)?;
        let outside = |export: &str| {
            InvalidOutput.because(format!(
                "`{export}` returned a buffer outside the module's memory"
            ))
        };
        let address = alloc
            .call(&mut store, length)
            .map_err(|error| failure(&error, fuel))?;
        memory
            .write(&mut store, address as usize, &input)
            .map_err(|_| outside("alloc"))?;
        let result = merge
            .call(&mut store, (address, length))
            .map_err(|error| failure(&error, fuel))?;
        if result < 0 {
            return Err(InvalidInput.because(format!("the module rejected the siblings with code {result}")));
        }
        let address = (result >> 32) as usize;
        let length = result as u32 as usize;
        let merged = memory
            .data(&store)
            .get(address..)
            .and_then(|rest| rest.get(..length));
        super::output(merged.ok_or_else(|| outside("merge"))?)
    }
}

fn failure(error: &wasmi::Error, fuel: u64) -> MergeError {
    let bounds = format!(
        "{} MiB of memory and one table of {} elements",
        limits::MERGE_MEMORY_BYTES_MAX >> 20,
        limits::MERGE_TABLE_ELEMENTS_MAX
    );
    match error.as_trap_code() {
        Some(TrapCode::OutOfFuel) => OutOfFuel.because(format!(
            "the module ran out of fuel after about {fuel} instructions"
        )),
        Some(TrapCode::GrowthOperationLimited | TrapCode::OutOfSystemMemory) => {
            OutOfMemory.because(format!("the module ran out of memory (the limit is {bounds})"))
        }
        Some(trap) => Trap.because(format!("the module trapped: {trap}")),
        None => InvalidModule.because(format!("the module cannot start with {bounds}: {error}")),
    }
}

/// Compiled modules by tenant and digest, most recently used first.
#[derive(Debug, Default)]
pub(crate) struct ModuleCache(Mutex<VecDeque<CachedModule>>);

#[derive(Debug)]
struct CachedModule {
    tenant: Option<Tenant>,
    digest: String,
    charged_bytes: usize,
    module: Module,
}

impl ModuleCache {
    pub(crate) fn get(&self, tenant: Option<Tenant>, digest: &str) -> Option<Module> {
        let mut entries = self.0.lock();
        let index = entries
            .iter()
            .position(|cached| cached.tenant == tenant && cached.digest == digest)?;
        let cached = entries.remove(index)?;
        let module = cached.module.clone();
        entries.push_front(cached);
        Some(module)
    }

    /// Compiles a module and caches it. Evicts the least recently used modules that exceed the
    /// tenant's share or the size of the cache.
    pub(crate) fn compile(&self, tenant: Option<Tenant>, bytes: &[u8]) -> Result<Module, MergeError> {
        let digest = digest(bytes);
        let module = Module::compile(bytes)?;
        let mut entries = self.0.lock();
        entries.retain(|cached| cached.tenant != tenant || cached.digest != digest);
        entries.push_front(CachedModule {
            tenant,
            digest,
            charged_bytes: bytes.len().max(limits::COMPILED_HANDLER_BYTES_MIN),
            module: module.clone(),
        });
        let mut share = 0;
        let mut total = 0;
        entries.retain(|cached| {
            if tenant.is_some() && cached.tenant == tenant {
                share += cached.charged_bytes;
                if share > limits::COMPILED_HANDLERS_BYTES_MAX / 4 {
                    return false;
                }
            }
            total += cached.charged_bytes;
            total <= limits::COMPILED_HANDLERS_BYTES_MAX
        });
        Ok(module)
    }
}
