"""Apache Artemis from Maven: one node, because it replicates to a single backup and not to a quorum."""
from .base import JavaBroker

# A slow probe of the disk must not hold Artemis back.
BUFFER_SECONDS_MAX = 0.0005
CONFIG = """<configuration xmlns="urn:activemq"><core xmlns="urn:activemq:core">
  <security-enabled>false</security-enabled>
  <jmx-management-enabled>false</jmx-management-enabled>
  <critical-analyzer>false</critical-analyzer>
  <journal-type>NIO</journal-type>
  <journal-pool-files>50</journal-pool-files>
  <journal-buffer-timeout>{sync_nanoseconds}</journal-buffer-timeout>
  <max-disk-usage>-1</max-disk-usage>
  <acceptors>
    <acceptor name="amqp">tcp://{server}?protocols=AMQP;amqpCredits=4000;amqpLowCredits=2000</acceptor>
  </acceptors>
</core></configuration>
"""


class Artemis(JavaBroker):
    protocol = "artemis"
    # One JVM has the cores to itself while it compiles.
    warm_up_share = 1 / 3

    @property
    def servers(self) -> list[str]:
        return super().servers[:1]

    def install(self) -> str:
        return self.install_jars("artemis-server", "Artemis")

    def launch(self) -> None:
        # `artemis create` also sets the journal's buffer timeout to the disk's sync time.
        buffer_seconds = min(self.setup.sync_seconds, BUFFER_SECONDS_MAX)
        config = CONFIG.format(server=self.servers[0], sync_nanoseconds=round(buffer_seconds * 1e9))
        self.spawn("node", 0, self.java("-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "Artemis", self.write("broker.xml", config)))
        self.wait_for_output("node", "broker started")
