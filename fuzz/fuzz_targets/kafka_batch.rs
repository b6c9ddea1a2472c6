//! A record batch of Kafka's protocol, with any codec.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| graven::fuzzing::kafka_batch(bytes));
