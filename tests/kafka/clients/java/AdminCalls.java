import java.lang.reflect.*;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.*;
import org.apache.kafka.common.quota.ClientQuotaFilter;
import org.apache.kafka.common.serialization.*;

/** Checks the results of Admin's methods, and prints those it has not called: AdminCalls BOOTSTRAP NAME. */
@SuppressWarnings("removal")
public class AdminCalls {
    static Admin admin;
    static String bootstrap, name;
    static TopicPartition first;

    public static void main(String[] args) throws Exception {
        bootstrap = args[0];
        name = args[1];
        first = new TopicPartition(name, 0);
        var uncalled = new TreeSet<String>();
        for (var method : Admin.class.getMethods()) {
            if (!Modifier.isStatic(method.getModifiers())) uncalled.add(method.getName());
        }
        var real = Admin.create(Map.<String, Object>of("bootstrap.servers", bootstrap));
        admin = (Admin) Proxy.newProxyInstance(Admin.class.getClassLoader(), new Class<?>[] {Admin.class},
            (proxy, method, arguments) -> {
                uncalled.remove(method.getName());
                return method.invoke(real, arguments);
            });
        var id = topics();
        records();
        groups();
        cluster();
        admin.deleteTopics(TopicCollection.ofTopicIds(List.of(id))).all().get();
        fails(admin.deleteTopics(List.of(name)).all(), UnknownTopicOrPartitionException.class);
        equal(admin.metrics().isEmpty(), false);
        admin.close();
        uncalled.forEach(System.out::println);
    }

    static Uuid topics() throws Exception {
        var topic = new NewTopic(name, 2, (short) 3).configs(Map.of("retention.bytes", "5000000"));
        var created = admin.createTopics(List.of(topic));
        equal(created.numPartitions(name).get(), 2);
        equal(created.config(name).get().get("retention.bytes").value(), "5000000");
        var id = created.topicId(name).get();
        admin.createPartitions(Map.of(name, NewPartitions.increaseTo(3))).all().get();
        equal(admin.listTopics().namesToListings().get().get(name).topicId(), id);
        equal(admin.describeTopics(List.of(name)).allTopicNames().get().get(name).partitions().size(), 3);
        equal(admin.describeTopics(TopicCollection.ofTopicIds(List.of(id))).allTopicIds().get().get(id).name(), name);

        var resource = new ConfigResource(ConfigResource.Type.TOPIC, name);
        var edit = new AlterConfigOp(new ConfigEntry("retention.ms", "-1"), AlterConfigOp.OpType.SET);
        admin.incrementalAlterConfigs(Map.of(resource, List.of(edit))).all().get();
        var entry = admin.describeConfigs(List.of(resource)).all().get().get(resource).get("retention.ms");
        equal(List.of(entry.value(), entry.type(), entry.isDefault()),
            List.of("-1", ConfigEntry.ConfigType.LONG, false));
        return id;
    }

    static void records() throws Exception {
        var text = new StringSerializer();
        try (var producer = new KafkaProducer<>(Map.<String, Object>of("bootstrap.servers", bootstrap), text, text)) {
            for (long time : new long[] {1000, 2000, 5000, 3000, 4000}) {
                producer.send(new ProducerRecord<>(name, 0, time, "key", "value")).get();
            }
        }
        var producers = admin.describeProducers(List.of(first)).partitionResult(first).get().activeProducers();
        equal(producers.stream().map(ProducerState::lastSequence).toList(), List.of(4));
        var deleted = admin.deleteRecords(Map.of(first, RecordsToDelete.beforeOffset(1)));
        equal(deleted.lowWatermarks().get(first).get().lowWatermark(), 1L);
        var offsets = new ArrayList<Long>();
        for (var spec : List.of(
                OffsetSpec.earliest(), OffsetSpec.latest(), OffsetSpec.forTimestamp(2500), OffsetSpec.maxTimestamp())) {
            offsets.add(admin.listOffsets(Map.of(first, spec)).partitionResult(first).get().offset());
        }
        equal(offsets, List.of(1L, 5L, 2L, 2L));
    }

    static void groups() throws Exception {
        var text = new StringDeserializer();
        var settings = Map.<String, Object>of("bootstrap.servers", bootstrap, "group.id", name,
            "group.instance.id", "pod", "enable.auto.commit", false);
        // A static member stays in its group after it has closed.
        try (var consumer = new KafkaConsumer<>(settings, text, text)) {
            consumer.subscribe(List.of(name));
            while (consumer.assignment().isEmpty()) consumer.poll(Duration.ofMillis(100));
            consumer.commitSync(Map.of(first, new OffsetAndMetadata(3)));
        }
        var member = admin.describeConsumerGroups(List.of(name)).all().get().get(name).members().iterator().next();
        equal(List.of(member.groupInstanceId().get(), member.assignment().topicPartitions().size()), List.of("pod", 3));
        equal(admin.describeClassicGroups(List.of(name)).all().get().get(name).state(), ClassicGroupState.STABLE);
        for (var state : List.of(GroupState.STABLE, GroupState.EMPTY)) {
            var listed = admin.listGroups(new ListGroupsOptions().inGroupStates(Set.of(state))).all().get();
            equal(listed.stream().anyMatch(group -> group.groupId().equals(name)), state == GroupState.STABLE);
        }
        equal(admin.listConsumerGroups().all().get().stream().anyMatch(group -> group.groupId().equals(name)), true);
        equal(committed(), Optional.of(3L));
        fails(admin.deleteConsumerGroups(List.of(name)).all(), GroupNotEmptyException.class);
        admin.removeMembersFromConsumerGroup(name, new RemoveMembersFromConsumerGroupOptions()).all().get();
        var second = new TopicPartition(name, 1);
        var offsets = Map.of(first, new OffsetAndMetadata(2), second, new OffsetAndMetadata(0));
        admin.alterConsumerGroupOffsets(name, offsets).all().get();
        equal(committed(), Optional.of(2L));
        admin.deleteConsumerGroupOffsets(name, Set.of(first)).all().get();
        equal(committed(), Optional.empty());
        admin.deleteConsumerGroups(List.of(name)).all().get();
    }

    static Optional<Long> committed() throws Exception {
        var offsets = admin.listConsumerGroupOffsets(name).partitionsToOffsetAndMetadata().get();
        return Optional.ofNullable(offsets.get(first)).map(OffsetAndMetadata::offset);
    }

    static void cluster() throws Exception {
        var cluster = admin.describeCluster(new DescribeClusterOptions().includeAuthorizedOperations(true));
        var nodes = cluster.nodes().get().stream().map(Node::id).toList();
        equal(nodes.size(), 3);
        equal(cluster.authorizedOperations().get().contains(AclOperation.CREATE), true);
        var quorum = admin.describeMetadataQuorum().quorumInfo().get();
        equal(List.of(quorum.voters().size(), nodes.contains(quorum.leaderId())), List.of(3, true));
        for (int node : nodes) {
            var directories = admin.describeLogDirs(List.of(node)).allDescriptions().get().get(node);
            var replica = new TopicPartitionReplica(name, 0, node);
            var path = admin.describeReplicaLogDirs(List.of(replica)).all().get().get(replica)
                .getCurrentReplicaLogDir();
            equal(directories.get(path).replicaInfos().get(first).size() > 0, true);
            equal(directories.get(path).usableBytes().isPresent(), true);
            var broker = new ConfigResource(ConfigResource.Type.BROKER, "" + node);
            equal(admin.describeConfigs(List.of(broker)).all().get().get(broker).get("num.partitions").value(), "1");
        }
        admin.describeFeatures().featureMetadata().get();
        equal(admin.listPartitionReassignments().reassignments().get(), Map.of());
        equal(admin.describeClientQuotas(ClientQuotaFilter.all()).entities().get(), Map.of());
        equal(admin.describeUserScramCredentials().all().get(), Map.of());
        equal(admin.fenceProducers(List.of("till")).epochId("till").get(), (short) 0);
        admin.forceTerminateTransaction("till").result().get();
        equal(admin.listTransactions().all().get().size(), 1);
        fails(admin.describeAcls(AclBindingFilter.ANY).values(), SecurityDisabledException.class);
    }

    static void equal(Object actual, Object expected) {
        if (!actual.equals(expected)) throw new AssertionError("got " + actual + ", expected " + expected);
    }

    static void fails(KafkaFuture<?> result, Class<?> expected) throws InterruptedException {
        try {
            throw new AssertionError("got " + result.get() + ", expected " + expected);
        } catch (ExecutionException error) {
            equal(error.getCause().getClass(), expected);
        }
    }
}
