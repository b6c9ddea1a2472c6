import io.aeron.cluster.client.AeronCluster;
import io.aeron.driver.MediaDriver;
import java.io.BufferedReader;
import java.io.File;
import java.io.InputStreamReader;

/**
 * A process of Aeron Cluster, for {@code run.py fastest}.
 *
 * <p>The arguments are {@code NUMBER BASE_PORT HOME MEMORY}. The numbers 0 to 2 are nodes, which
 * loads reach through shared memory, and 3 is a client over UDP. The logs go into HOME, and the
 * transport's buffers into MEMORY. Each line of stdin gets one line of JSON in reply:
 *
 * <ul>
 *   <li>{@code leads}, and {@code settled} for whether the election has ended;
 *   <li>{@code nap MICROSECONDS} sets the sleep of idle threads, which yield with 0;
 *   <li>{@code load IN_FLIGHT BYTES MILLISECONDS} returns the figures of a load.
 * </ul>
 */
public final class Main {
    private final AeronCluster.Context clientContext = new AeronCluster.Context();
    private Node node;
    private Load load;

    private Main(int number, int basePort, File home, File memory) {
        String buffers = new File(memory, "buffers" + number).getPath();
        Addresses addresses = new Addresses(basePort);
        clientContext.aeronDirectoryName(buffers);

        if (number < Addresses.NODES) {
            node = new Node(number, addresses, new File(home, "n" + number), buffers);
            clientContext.ingressChannel(Addresses.SHARED_MEMORY).egressChannel(Addresses.SHARED_MEMORY);
        } else {
            MediaDriver.launch(Node.driver(buffers));
            clientContext
                .ingressChannel(Addresses.UDP)
                .ingressEndpoints(addresses.forClients())
                .egressChannel(Addresses.UDP + "|endpoint=" + addresses.of(number, Addresses.Use.CLIENTS));
        }
    }

    public static void main(String[] arguments) {
        // The library's threads would keep the process alive.
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
        });

        int number = Integer.parseInt(arguments[0]);
        int basePort = Integer.parseInt(arguments[1]);
        Main process = new Main(number, basePort, new File(arguments[2]), new File(arguments[3]));

        new BufferedReader(new InputStreamReader(System.in)).lines()
            .forEach(line -> System.out.println(process.answer(line.split(" "))));
        Runtime.getRuntime().halt(0);
    }

    private Object answer(String[] words) {
        switch (words[0]) {
            case "leads":
                return node.leads();
            case "settled":
                return node.isSettled();
            case "nap":
                Idle.napNs = 1000 * Long.parseLong(words[1]);
                return true;
            case "load":
                if (load == null) {
                    load = new Load(clientContext);
                }
                return load.run(Integer.parseInt(words[1]), Integer.parseInt(words[2]), Long.parseLong(words[3]));
            default:
                throw new IllegalArgumentException("there is no command " + words[0]);
        }
    }
}
