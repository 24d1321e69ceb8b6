<configuration>
  <appender name="STDERR" class="ch.qos.logback.core.ConsoleAppender">
    <target>System.err</target>
    <encoder><pattern>%level %logger{0} %msg%n</pattern></encoder>
  </appender>
  <!-- Log only warnings and errors, unlike Cassandra's own configuration, so that logging is not measured. -->
  <root level="WARN"><appender-ref ref="STDERR"/></root>
</configuration>
