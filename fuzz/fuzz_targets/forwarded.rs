#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| tidegate_node::fuzzing::forwarded(bytes));
