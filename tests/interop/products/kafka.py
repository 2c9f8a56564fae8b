"""Three Kafka brokers in ZooKeeper mode. One client creates topics, which are znodes. Another
produces with acks=all."""

import json
import re
import time

import packages
from harness import Product

VERSION = "3.9.1"


def start(world):
    jars = packages.maven(
        f"kafka-{VERSION}",
        f"org.apache.kafka:kafka_2.13:{VERSION}",
        "org.slf4j:slf4j-simple:1.7.36",
    )
    java = [
        *world.compile(jars, "Operations.java", "KafkaWork.java"),
        "-Dorg.slf4j.simpleLogger.showDateTime=true",
    ]
    zookeeper, brokers = (
        ",".join(world.addresses("zk")),
        [f"127.0.0.1:{world.port()}" for _ in range(3)],
    )
    for number, address in enumerate(brokers):
        settings = [
            f"zookeeper.connect={zookeeper}",
            f"broker.id={number}",
            f"listeners=PLAINTEXT://{address}",
        ]
        settings += [
            f"log.dirs=broker-{number}",
            "min.insync.replicas=2",
            "log.cleaner.enable=false",
        ]
        world.spawn(
            f"broker-{number}",
            *java,
            "kafka.Kafka",
            world.file(f"broker-{number}.properties", "\n".join(settings)),
        )
    call = world.client(java, "KafkaWork", ",".join(brokers), zookeeper)
    call("produce")
    controller = next(
        name
        for name in world.processes
        if "successfully elected as the controller" in world.log(name)
    )

    def found(_):
        time.sleep(2)  # The brokers learn of the last topic after it is acknowledged.
        return {
            "produce": json.loads(call("records")),
            "create topic": map(int, re.findall(r"topic-(\d+)", call("topics"))),
        }

    def notes():
        return {
            "controller": controller,
            "controller_elections": world.count_in_logs("successfully elected as the controller"),
            "expired_sessions": world.count_in_logs("Session expired"),
        }

    work = {
        "create topic": (lambda n: call("create", n), 0.3),
        "produce": (lambda n: call("produce", n), 0.02),
    }
    return Product(VERSION, work, found, controller, notes)
