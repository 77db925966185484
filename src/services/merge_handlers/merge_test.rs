//! Tests of the built-in handlers and the WebAssembly sandbox.

use atoll_core::model::records::MergeFailure::{
    InvalidInput, InvalidModule, InvalidOutput, OutOfFuel, OutOfMemory, Trap,
};
use atoll_core::model::records::MergeHandler;

use super::samples::{CART, assemble};
use super::*;

fn run(program: &Program, values: &[&str]) -> Result<Bytes, MergeFailure> {
    let values: Vec<_> = values
        .iter()
        .map(|value| Bytes::copy_from_slice(value.as_bytes()))
        .collect();
    program.merge(&values).map_err(|error| error.reason)
}

fn compile(module: &[u8]) -> Program {
    Program::Module(Module::compile(module).unwrap())
}

#[test]
fn built_in_handlers_merge_or_reject_siblings() {
    let nested = |leaf: &str| r#"{"a":"#.repeat(1000) + leaf + &"}".repeat(1000);
    let large = |name: &str| format!(r#"{{"{name}":"{}"}}"#, "x".repeat(900_000));
    let deep = ["1", "2"].map(nested);
    let large = ["a", "b"].map(large);
    for (name, values, expected) in [
        (
            "json-merge",
            vec![r#"{"b":1,"a":[1]}"#, r#" {"a":[2], "\"":null}"#],
            Ok(r#"{"\"":null,"a":[2],"b":1}"#),
        ),
        (
            "json-merge",
            vec![r#"{"a":{"x":1}}"#, "{}", r#"{"a": {"y":2}}"#],
            Ok(r#"{"a":{"x":1,"y":2}}"#),
        ),
        (
            "json-merge",
            vec![r#"{"a":{"x":1}}"#, r#"{"a":0}"#, r#"{"a":{"y":2}}"#],
            Ok(r#"{"a":{"y":2}}"#),
        ),
        // evanphx/json-patch#189: a merge rounded large integers.
        (
            "json-merge",
            vec![r#"{"a":18446744073709551617}"#, r#"{"b":1.10}"#],
            Ok(r#"{"a":18446744073709551617,"b":1.10}"#),
        ),
        ("json-merge", vec!["{}", "[]"], Err(InvalidInput)),
        ("json-merge", vec!["{", "{}"], Err(InvalidInput)),
        (
            "json-merge",
            vec![deep[0].as_str(), deep[1].as_str()],
            Err(InvalidInput),
        ),
        (
            "json-merge",
            vec![large[0].as_str(), large[1].as_str()],
            Err(InvalidOutput),
        ),
        ("json-merge", vec![large[0].as_str(); 5], Err(InvalidInput)),
        ("max", vec!["10\n", "9", "-11"], Ok("10\n")),
        (
            "max",
            vec!["9007199254740993", "9007199254740992"],
            Ok("9007199254740993"),
        ),
        ("max", vec!["1e-400", "0", "-0.0"], Ok("1e-400")),
        ("max", vec!["100.0", "1E+2", "99.99"], Ok("1E+2")),
        ("min", vec!["-0.5", "-0.05", "-0.49", "0"], Ok("-0.5")),
        ("min", vec![r#""a""#, r#""b""#], Ok(r#""a""#)),
        ("max", vec!["1", r#""2""#], Err(InvalidInput)),
        ("max", vec!["1", "NaN"], Err(InvalidInput)),
        ("max", vec!["1", "null"], Err(InvalidInput)),
        (
            "max-field:v",
            vec![r#"{"v":2,"a":1}"#, r#"{"v":1}"#],
            Ok(r#"{"v":2,"a":1}"#),
        ),
        ("max-field:v", vec![r#"{"v":2}"#, "{}"], Err(InvalidInput)),
    ] {
        let Ok(MergeHandler::BuiltIn(handler)) = name.parse() else {
            panic!("{name} is not built in")
        };
        assert_eq!(handler.to_string(), name);
        assert_eq!(
            run(&Program::BuiltIn(handler), &values),
            expected.map(Bytes::from),
            "{name} {:.50}",
            values[0]
        );
    }
}

#[test]
fn example_keeps_the_highest_quantity_of_each_item() {
    let cart = compile(CART);
    let merged = run(
        &cart,
        &[r#"{"tea": 10, "a\"": 1}"#, "{ }", r#"{"tea":9,"jam":2}"#],
    );
    assert_eq!(merged.unwrap(), r#"{"a\"":1,"jam":2,"tea":10}"#);
    for invalid in ["", "[]", r#"{"a"#, r#"{"a":1.5}"#, r#"{"a":1,}"#] {
        assert_eq!(run(&cart, &["{}", invalid]), Err(InvalidInput), "{invalid}");
    }
}

/// Covers bytecodealliance/wasmtime#7592.
#[test]
fn initialize_export_runs_before_each_merge() {
    let fields = r#"(func (export "_initialize") (i32.store8 (i32.const 0) (i32.const 0x79)))"#;
    let program = compile(&assemble(fields, "i64.const 1"));
    assert_eq!(run(&program, &["a", "b"]), Ok(Bytes::from("y")));
}

#[test]
fn faulty_modules_fail_with_their_cause() {
    for (fields, body, expected) in [
        ("", "(loop br 0) unreachable", OutOfFuel),
        (
            "",
            "(loop (memory.fill (i32.const 0) (i32.const 1) (i32.const 1000000)) br 0) unreachable",
            OutOfFuel,
        ),
        (
            "",
            "(loop (drop (memory.grow (i32.const 100))) br 0) unreachable",
            OutOfMemory,
        ),
        (
            "(table 1 funcref)",
            "(table.grow (ref.null func) (i32.const 20000)) unreachable",
            OutOfMemory,
        ),
        ("(func $f call $f)", "call $f i64.const 0", Trap),
        ("", "unreachable", Trap),
        ("", "(i64.load (i32.const -1))", Trap),
        ("", "i64.const -7", InvalidInput),
        ("", "i64.const 0x7fffffffffffffff", InvalidOutput),
        ("", "i64.const 0x100001", InvalidOutput),
    ] {
        let program = compile(&assemble(fields, body));
        // scylladb#14163: the call after a trap crashed the server.
        for _ in 0..if expected == OutOfFuel { 1 } else { 2 } {
            assert_eq!(run(&program, &["a", "b"]), Err(expected), "{body}");
        }
    }
}

#[test]
fn unusable_modules_do_not_compile() {
    let with = |fields: &str| assemble(fields, "i64.const 0");
    for (module, reason, text) in [
        (b"(module)".to_vec(), InvalidModule, "binary format"),
        (CART[..CART.len() - 1].to_vec(), InvalidModule, "is invalid"),
        (
            wat::parse_str("(module)").unwrap(),
            InvalidModule,
            "does not export",
        ),
        (
            wat::parse_str("(module (memory 60000))").unwrap(),
            InvalidModule,
            "32 MiB",
        ),
        (with("(table 1000000 funcref)"), InvalidModule, "10000 elements"),
        (with("(memory 1)"), InvalidModule, "is invalid"),
        (
            with(r#"(import "wasi" "clock" (func))"#),
            InvalidModule,
            "wasi.clock",
        ),
        (with("(func $f (loop br 0)) (start $f)"), OutOfFuel, "fuel"),
    ] {
        let error = Module::compile(&module).unwrap_err();
        assert!(
            error.reason == reason && error.to_string().contains(text),
            "{text}: {error:?}"
        );
    }
}

#[test]
fn results_depend_on_neither_earlier_merges_nor_the_cpu() {
    let counter = "(i32.store (i32.const 0) (i32.add (i32.load (i32.const 0)) (i32.const 1)))";
    // The sign of 0/0 differs between x86 and ARM.
    let nan = "(f32.store (i32.const 0) (f32.div (f32.load (i32.const 0)) (f32.load (i32.const 4))))";
    for (body, expected) in [(counter, 1_u32), (nan, 0x7fc0_0000)] {
        let program = compile(&assemble("", &format!("{body} i64.const 4")));
        for _ in 0..2 {
            assert_eq!(run(&program, &["a", "b"]).unwrap()[..], expected.to_le_bytes());
        }
    }
}

#[test]
fn cache_evicts_the_least_recently_used_module_within_a_tenants_share() {
    let module = |number: usize| assemble("", &format!("i64.const {number}"));
    let cache = ModuleCache::default();
    let [acme, other] = ["acme", "other"].map(|name| name.parse().ok());
    cache.compile(other, CART).unwrap();
    for tenant in [acme, None] {
        for number in 0..=limits::COMPILED_HANDLERS_BYTES_MAX / limits::COMPILED_HANDLER_BYTES_MIN {
            cache.compile(tenant, &module(number)).unwrap();
            assert!(cache.get(tenant, &digest(&module(0))).is_some());
        }
        assert!(cache.get(tenant, &digest(&module(1))).is_none());
        assert_eq!(cache.get(other, &digest(CART)).is_some(), tenant.is_some());
    }
}
