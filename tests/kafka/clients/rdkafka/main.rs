//! The adapter of the crate rdkafka: client BOOTSTRAP MODE TOPIC ARGUMENT.

use std::{error::Error, io, thread, time::Duration};

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{ClientConfig, Message, Offset, TopicPartitionList};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, bootstrap, mode, topic, argument] = &arguments[..] else { return Err("expected four arguments".into()) };
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", bootstrap);
    if mode == "produce" {
        let producer: BaseProducer =
            config.set("enable.idempotence", "true").set("compression.type", argument).create()?;
        for line in io::stdin().lines() {
            let line = line?;
            let (key, value) = line.split_once(' ').ok_or("no key")?;
            producer.send(BaseRecord::to(topic).key(key).payload(value)).map_err(|(error, _)| error)?;
            producer.poll(Duration::ZERO);
        }
        return Ok(producer.flush(Duration::from_secs(300))?);
    }
    let group = if mode == "group" { argument.clone() } else { format!("{topic}-unused") };
    let consumer: BaseConsumer = config.set("group.id", group).set("auto.offset.reset", "earliest").create()?;
    if mode == "group" {
        consumer.subscribe(&[topic])?;
    } else {
        let mut partitions = TopicPartitionList::new();
        for partition in 0..argument.parse()? {
            partitions.add_partition_offset(topic, partition, Offset::Beginning)?;
        }
        consumer.assign(&partitions)?;
    }
    let input = thread::spawn(|| io::stdin().lines().count());
    while !input.is_finished() {
        match consumer.poll(Duration::from_millis(100)) {
            Some(Ok(m)) => {
                println!("{} {} {}", m.partition(), m.offset(), std::str::from_utf8(m.payload().unwrap_or(b""))?)
            }
            Some(Err(error)) => eprintln!("{error}"),
            None => {}
        }
    }
    Ok(())
}
