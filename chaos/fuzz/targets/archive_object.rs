#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| highwater_fuzz::run("archive_object", data));
