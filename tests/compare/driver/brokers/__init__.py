"""One module for each broker: how it is installed, configured and started."""
from .artemis import Artemis
from .base import Broker
from .highwater import Highwater
from .kafka import Kafka
from .minimal import Minimal
from .nats import Nats
from .rabbitmq import RabbitMq
from .rocketmq import RocketMq

__all__ = ["PEERS", "Broker", "Highwater"]

PEERS: dict[str, type[Broker]] = {
    "nats": Nats,
    "kafka": Kafka,
    "rabbitmq": RabbitMq,
    "rocketmq": RocketMq,
    "artemis": Artemis,
    "minimal": Minimal,
    "minimal-tls": Minimal,
}
