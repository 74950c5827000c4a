"""Scenarios for Kafka, whose steps `KafkaSteps.java` runs."""
from interop.differential.scenario import PREFIX, Scenario, Step

TOPICS = ["t", "a.b", "A_b-c", "a_x2Fb", "t.dead", "t.jms.dead", "t.rmq-retry", "a..b", "x" * 220]
GROUPS = ["g", "jms", "a:b", "a b/ü", "schedule", "g.dead", "%RETRY%g", "y" * 300]
CONFIGS = {
    "retention.ms": ["-1", "86400000", "-2", "soon"],
    "retention.bytes": ["-1", "1073741824", "10485760"],
    "segment.ms": ["86400000", "0"],
    "segment.bytes": ["1048576", "1"],
    "max.message.bytes": ["2000000", "-1"],
    "min.cleanable.dirty.ratio": ["0.25", "2"],
    "delete.retention.ms": ["1000", "-1"],
    "compression.type": ["gzip", "producer", "rar"],
    "message.timestamp.type": ["LogAppendTime", "CreateTime", "Never"],
    "cleanup.policy": ["delete", "shred"],
    "no.such.config": ["1"],
}


class Kafka(Scenario):
    def generate(self) -> None:
        self.topic = f"{PREFIX}-{self.choice(TOPICS)}"
        self.groups = [f"{PREFIX}-{it}" for it in self.sample(GROUPS, 2)]
        self.partitions = self.randint(1, 3)
        self.is_compacted = False
        codec = self.choice(["none", "gzip", "snappy", "lz4", "zstd"])
        self.add("producer", producer="plain", config={"compression.type": codec, "linger.ms": 200})
        themes = [self.groups_theme, self.transactions, self.share_groups, self.compaction, self.retention, self.kept]
        self.choices(themes, [3, 2, 3, 2, 1, 1])[0]()

    def create(self, config: dict[str, object] | None = None) -> None:
        self.add("createTopic", topic=self.topic, partitions=self.partitions, config=config)

    def record(self, padding: int, has_timestamp: bool) -> Step:
        headers: list[Step] = [{"name": name, "value": value} for name, value in self.headers().items()]
        if self.chance(0.1):
            headers += [{"name": "twice", "value": "1"}, {"name": "twice"}, {"name": "", "value": ""}]
        keys: list[str | None] = ["a", "b", "c", "ü", ""]
        return {
            "id": None if self.chance(0.1) else self.next_id(),
            "padding": padding,
            "partition": self.randrange(self.partitions),
            "key": self.choice(keys if self.is_compacted else [*keys, None, None]),
            "headers": headers,
            "ageMs": self.randint(1, 100) * 1000 if has_timestamp else None,
        }

    def produce(self, producer: str = "plain", begin: bool | None = None, count: int = 0, padding: int = 0,
                has_timestamps: bool = True) -> list[Step]:
        records = [self.record(padding, has_timestamps) for _ in range(count or self.randint(1, 12))]
        self.add("produce", producer=producer, topic=self.topic, begin=begin, records=records)
        return records

    def read(self, group: str | None = None, reset: str = "earliest", is_live: bool = False) -> None:
        config = {
            "auto.offset.reset": reset,
            "enable.auto.commit": "false",
            "allow.auto.create.topics": "false",
            "isolation.level": self.choice(["read_committed", "read_uncommitted"]),
        }
        if group:
            config |= {"group.id": group, "group.protocol": self.choice(["classic", "consumer"])}
        self.add("consumer", consumer="c", topic=self.topic, config=config)
        self.add("read", consumer="c", commit=self.choice(["all", "half", None]) if group else None)
        if is_live:
            self.produce()
            self.add("read", consumer="c", commit="half")
            self.add(self.choice(["deleteGroup", "deleteOffset", "alterOffset"]), group=group, topic=self.topic)
        self.add("closeConsumer", consumer="c")

    def offsets(self) -> None:
        at = self.choice(["earliest", "latest", "maxTimestamp", "time"])
        self.add("offsets", topic=self.topic, at=at, ageMs=self.randint(1, 110) * 1000, committed=self.chance(0.5))

    def administer(self, group: str) -> None:
        position = {"topic": self.topic, "partition": self.randrange(self.partitions), "offset": self.randint(0, 6)}
        match self.choice(["records", "offset", "offset", "group", "grow", "recreate", "config", "config", "invalid"]):
            case "records":
                self.add("deleteRecords", **position)
                self.add("offsets", topic=self.topic, at="earliest")
            case "offset":
                self.add(self.choice(["alterOffset", "deleteOffset"]), group=group, **position)
            case "group":
                self.add("deleteGroup", group=group)
            case "grow":
                self.partitions += self.randint(0, 1)
                self.add("addPartitions", topic=self.topic, partitions=self.partitions)
                self.add("producer", producer="plain")
            case "recreate":
                self.add("deleteTopic", topic=self.topic, thenWaitMs=1000)
                self.create()
                self.add("producer", producer="plain")
            case "config":
                name = self.choice(sorted(CONFIGS))
                self.add("alterConfig", topic=self.topic, config={name: self.choice(CONFIGS[name])}, thenWaitMs=1500)
                self.add("describeConfig", topic=self.topic, name=name)
            case _:
                name = self.choice([self.topic, f"{PREFIX} space", f"{PREFIX}{'z' * 250}"])
                self.add("createTopic", topic=name, partitions=1)
                self.add("deleteTopic", topic=f"{PREFIX}-missing")

    def groups_theme(self) -> None:
        self.create()
        for _ in range(self.randint(2, 4)):
            group = self.choice(self.groups)
            self.produce()
            self.offsets()
            self.read(group, self.choice(["earliest", "earliest", "latest"]), is_live=self.chance(0.3))
            self.administer(group)
            self.add("groupOffsets", group=group)
        self.read(self.groups[0])

    def transaction(self, producer: str, while_open: bool) -> None:
        config = {"transactional.id": f"{PREFIX}-{producer}", "transaction.timeout.ms": 600_000}
        self.add("producer", producer=producer, config=config)
        self.produce(producer, begin=True)
        if while_open:
            self.produce()
            self.add("offsets", topic=self.topic, at="latest", committed=True)
            self.read()
        if self.chance(0.2):
            self.add("producer", producer="successor", config=config, thenWaitMs=1500)
        self.add("endTransaction", producer=producer, id=config["transactional.id"], commit=self.chance(0.6),
                 group=self.choice([None, self.groups[1]]), topic=self.topic, offset=self.randint(0, 3))

    def transactions(self) -> None:
        self.create()
        for _ in range(self.randint(2, 4)):
            self.transaction(self.choice(["x", "ü y"]), while_open=self.chance(0.4))
            self.offsets()
            if self.chance(0.4):
                self.read(self.groups[0])
        self.add("groupOffsets", group=self.groups[1])
        self.read(self.groups[1])

    def configure_share_group(self) -> None:
        config = {
            "share.auto.offset.reset": "earliest",
            "share.isolation.level": self.choice(["read_committed", "read_uncommitted"]),
        }
        self.add("alterConfig", group=self.groups[0], config=config, thenWaitMs=1000)

    def share(self) -> None:
        self.add("share", topic=self.topic, group=self.groups[0], releases=self.choice([0, 0, 2, 9]),
                 rejects=self.chance(0.3), quietMs=3000)

    def share_groups(self) -> None:
        self.create()
        self.configure_share_group()
        self.produce()
        self.share()
        for _ in range(self.randint(1, 2)):
            self.produce()
            match self.choice(["none", "transaction", "records", "delete", "grow", "rewind", "classic"]):
                case "transaction":
                    self.transaction("x", while_open=False)
                case "records":
                    self.add("deleteRecords", topic=self.topic, offset=-1)
                case "delete":
                    self.add("deleteGroup", group=self.groups[0], share=True)
                    self.configure_share_group()
                case "grow":
                    self.partitions += 1
                    self.add("addPartitions", topic=self.topic, partitions=self.partitions)
                    self.add("producer", producer="plain")
                    self.produce()
                case "rewind":
                    self.add("alterShareOffset", group=self.groups[0], topic=self.topic, offset=0)
                case "classic":
                    self.read(self.groups[1])
            self.share()

    def compaction(self) -> None:
        self.is_compacted = True
        self.partitions = 1
        eager: dict[str, object] = {self.choice(["segment.ms", "max.compaction.lag.ms"]): 2000}
        untouched: list[dict[str, object]] = [
            {},
            {"segment.bytes": 4 << 20},
            {"segment.ms": 2000, "min.compaction.lag.ms": 3_600_000},
            {"segment.bytes": 1 << 20, "min.compaction.lag.ms": 3_600_000},
        ]
        is_compacting = self.chance(0.5)
        policy = {"cleanup.policy": self.choice(["compact", "compact,delete"]), "min.cleanable.dirty.ratio": 0.01}
        self.create(policy | (eager if is_compacting else self.choice(untouched)))
        has_share_group = self.chance(0.3)
        if has_share_group:
            self.configure_share_group()
            self.share()

        if not is_compacting:
            # Without compression, the records fill more than the smallest segment.
            self.add("producer", producer="plain")
        elif self.chance(0.5):
            self.transaction("x", while_open=False)

        # Kafka rolls a segment when a record arrives whose timestamp is late enough, and never compacts the last one.
        records = self.produce(count=40, padding=0 if is_compacting else 40_000, has_timestamps=False)
        self.steps[-1]["thenWaitMs"] = 3000
        last = {"id": self.next_id(), "key": "last"}
        self.add("produce", producer="plain", topic=self.topic, records=[last], thenWaitMs=0 if is_compacting else 6000)
        if is_compacting:
            self.add("awaitCleanup", topic=self.topic, records=len({it["key"] for it in records}) + 1)
        self.read(self.groups[1])
        self.add("offsets", topic=self.topic, at=self.choice(["earliest", "latest"]))
        if has_share_group:
            self.share()
        self.add("deleteRecords", topic=self.topic, offset=1)
        self.add("produce", producer="plain", topic=self.topic, records=[{"id": "keyless"}])

    def kept(self) -> None:
        """Kafka's retention removes only whole segments, so it keeps records that are beyond its limits."""
        self.partitions = 1
        self.create()
        ages = [7_200_000, 1000]
        self.shuffle(ages)
        for age in ages:
            for record in self.produce(padding=2000):
                record["ageMs"] = age
        config = self.choice([{"retention.ms": 3_600_000}, {"retention.bytes": 10}])
        self.add("alterConfig", topic=self.topic, config=config, thenWaitMs=5000)
        self.read(self.groups[0])

    def retention(self) -> None:
        self.create()
        self.produce()
        has_share_group = self.chance(0.5)
        if has_share_group:
            self.configure_share_group()
            self.share()
        self.read(self.groups[1])
        self.produce()
        self.add("alterConfig", topic=self.topic, config={"retention.ms": 1000})
        self.add("awaitCleanup", topic=self.topic, records=0)
        self.add("alterConfig", topic=self.topic, config={"retention.ms": -1}, thenWaitMs=2000)
        self.add("offsets", topic=self.topic, at="earliest")
        self.produce()
        self.read(self.groups[1])
        if has_share_group:
            self.share()
