import java.util.Arrays;
import java.util.stream.Collectors;
import java.util.stream.IntStream;

/** The loopback addresses of a cluster. Each process has ten ports. */
record Addresses(int basePort) {
    static final int NODES = 3;
    static final String UDP = "aeron:udp?term-length=4m";
    static final String SHARED_MEMORY = "aeron:ipc?term-length=4m";
    static final String ANY_PORT = "aeron:udp?endpoint=127.0.0.1:0";

    /** A node's ports, in the order of the library's list of members. */
    enum Use { CLIENTS, CONSENSUS, LOG, CATCH_UP, ARCHIVE }

    String of(int process, Use use) {
        return "127.0.0.1:" + (basePort + 10 * process + use.ordinal());
    }

    String forClients() {
        return IntStream.range(0, NODES).mapToObj(id -> id + "=" + of(id, Use.CLIENTS)).collect(Collectors.joining(","));
    }

    String forMembers() {
        return IntStream.range(0, NODES).mapToObj(this::member).collect(Collectors.joining("|"));
    }

    private String member(int id) {
        return Arrays.stream(Use.values()).map(use -> of(id, use)).collect(Collectors.joining(",", id + ",", ""));
    }
}
