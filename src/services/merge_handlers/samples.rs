//! WebAssembly merge handlers for tests.

pub const CART: &[u8] = include_bytes!("../../../examples/merge-handler/cart.wasm");

/// Assembles a handler from additional module fields and the body of `merge`.
pub fn assemble(fields: &str, body: &str) -> Vec<u8> {
    let text = format!(
        r#"(module {fields} (memory (export "memory") 20)
            (func (export "alloc") (param i32) (result i32) i32.const 64)
            (func (export "merge") (param i32 i32) (result i64) {body}))"#
    );
    wat::parse_str(text).expect("the module text is valid")
}
