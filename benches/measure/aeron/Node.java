import io.aeron.archive.Archive;
import io.aeron.archive.ArchiveThreadingMode;
import io.aeron.archive.client.AeronArchive;
import io.aeron.cluster.ClusteredMediaDriver;
import io.aeron.cluster.ConsensusModule;
import io.aeron.cluster.ElectionState;
import io.aeron.cluster.service.Cluster;
import io.aeron.cluster.service.ClusteredServiceContainer;
import io.aeron.driver.MediaDriver;
import io.aeron.driver.ThreadingMode;
import java.io.File;
import java.util.concurrent.TimeUnit;
import org.agrona.concurrent.NoOpLock;

/** A node: its transport, archive, consensus module and service, with as few threads as possible. */
final class Node {
    /** Replaces the library's timeouts, which are too short for three JVMs on two cores. */
    static final long PATIENCE_NS = TimeUnit.SECONDS.toNanos(60);

    /** Level 1 calls fdatasync. The library's default is 0, which never syncs. */
    private static final int SYNC_LEVEL = Integer.getInteger("sync.level", 1);
    private static final int DATAGRAM_BYTES = 8192;
    private static final int SOCKET_BUFFER_BYTES = 4 << 20;
    private static final int FRAGMENTS_PER_POLL = 256;
    private static final String TO_OWN_ARCHIVE = "aeron:ipc?term-length=64k";

    private final Nothing machine = new Nothing();
    private final ConsensusModule.Context consensus;

    Node(int id, Addresses addresses, File home, String buffers) {
        File state = new File(home, "cluster");
        consensus = new ConsensusModule.Context()
            .clusterMemberId(id)
            .clusterMembers(addresses.forMembers())
            .appointedLeaderId(0)
            .clusterDir(state)
            .fileSyncLevel(SYNC_LEVEL)
            .archiveContext(archiveClient(buffers))
            .ingressChannel(Addresses.UDP)
            .isIpcIngressAllowed(true)
            .ingressFragmentLimit(FRAGMENTS_PER_POLL)
            .logChannel("aeron:udp?term-length=16m")
            .replicationChannel(Addresses.ANY_PORT)
            .idleStrategySupplier(Idle::new)
            .leaderHeartbeatTimeoutNs(PATIENCE_NS)
            .startupCanvassTimeoutNs(2 * PATIENCE_NS)
            .sessionTimeoutNs(60 * PATIENCE_NS);

        Archive.Context archive = new Archive.Context()
            .archiveDir(new File(home, "archive"))
            .fileSyncLevel(SYNC_LEVEL)
            .catalogFileSyncLevel(SYNC_LEVEL)
            .controlChannel("aeron:udp?endpoint=" + addresses.of(id, Addresses.Use.ARCHIVE))
            .localControlChannel(TO_OWN_ARCHIVE)
            .replicationChannel(Addresses.ANY_PORT)
            .archiveClientContext(new AeronArchive.Context().controlResponseChannel(Addresses.ANY_PORT))
            .recordingEventsEnabled(false)
            .threadingMode(ArchiveThreadingMode.SHARED)
            .idleStrategySupplier(Idle::new);
        ClusteredMediaDriver.launch(driver(buffers), archive, consensus);

        ClusteredServiceContainer.launch(new ClusteredServiceContainer.Context()
            .clusteredService(machine)
            .aeronDirectoryName(buffers)
            .clusterDir(state)
            .archiveContext(archiveClient(buffers))
            .logFragmentLimit(FRAGMENTS_PER_POLL)
            .idleStrategySupplier(Idle::new));
    }

    boolean leads() {
        return machine.role == Cluster.Role.LEADER;
    }

    boolean isSettled() {
        return ElectionState.get(consensus.electionStateCounter()) == ElectionState.CLOSED;
    }

    static MediaDriver.Context driver(String buffers) {
        return new MediaDriver.Context()
            .aeronDirectoryName(buffers)
            .termBufferSparseFile(false)
            .threadingMode(ThreadingMode.SHARED)
            .sharedIdleStrategy(new Idle())
            .mtuLength(DATAGRAM_BYTES)
            .ipcMtuLength(DATAGRAM_BYTES)
            .socketRcvbufLength(SOCKET_BUFFER_BYTES)
            .socketSndbufLength(SOCKET_BUFFER_BYTES)
            .initialWindowLength(SOCKET_BUFFER_BYTES / 2)
            .clientLivenessTimeoutNs(PATIENCE_NS)
            .publicationUnblockTimeoutNs(2 * PATIENCE_NS);
    }

    private static AeronArchive.Context archiveClient(String buffers) {
        return new AeronArchive.Context()
            .aeronDirectoryName(buffers)
            .controlRequestChannel(TO_OWN_ARCHIVE)
            .controlResponseChannel(TO_OWN_ARCHIVE)
            .lock(NoOpLock.INSTANCE)
            .messageTimeoutNs(PATIENCE_NS);
    }
}
