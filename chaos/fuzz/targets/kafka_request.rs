#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| highwater_fuzz::run("kafka_request", data));
