package org.apache.cassandra.tools;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.util.HashMap;
import java.util.Map;

/**
 * Runs Cassandra's nodetool once for each line of the input, so that a command includes neither the start of a JVM nor
 * a new JMX connection. The output of each command ends with the line "exit STATUS".
 */
public class NodeToolShell extends NodeProbeFactory {
    private final Map<Integer, NodeProbe> probesByPort = new HashMap<>();

    @Override
    public NodeProbe create(String host, int port) throws IOException {
        if (!probesByPort.containsKey(port)) {
            probesByPort.put(port, new NodeProbe(host, port) {
                @Override
                public void close() {}
            });
        }
        return probesByPort.get(port);
    }

    public static void main(String[] arguments) throws IOException {
        NodeTool tool = new NodeTool(new NodeToolShell(), new Output(System.out, System.out));
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            System.out.printf("%nexit %d%n", tool.execute(line.split(" ")));
        }
        System.exit(0); // JMX leaves threads running.
    }
}
