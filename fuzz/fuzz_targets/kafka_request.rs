//! The header and the fields of a Kafka request, in both encodings.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| graven::fuzzing::kafka_request(bytes));
