import java.util.Map;
import org.apache.kafka.common.errors.InvalidConfigurationException;
import org.apache.kafka.common.errors.PolicyViolationException;
import org.apache.kafka.server.policy.AlterConfigPolicy;
import org.apache.kafka.server.policy.CreateTopicPolicy;

/** Refuses topic settings as the service does whose name comes before the topic's first hyphen. */
public class ServiceLimits implements CreateTopicPolicy, AlterConfigPolicy {
    private static final String SERVERLESS =
        "cleanup.policy|compression.type|max.message.bytes|message.timestamp.*|retention.*";

    public void validate(CreateTopicPolicy.RequestMetadata request) {
        request.configs().forEach((key, value) -> check(request.topic(), key, value));
    }

    public void validate(AlterConfigPolicy.RequestMetadata request) {
        request.configs().forEach((key, value) -> check(request.resource().name(), key, value));
    }

    private static void check(String topic, String key, String value) {
        String service = topic.split("-")[0];
        if (service.equals("serverless") && !key.matches(SERVERLESS)) {
            throw new InvalidConfigurationException("you can only set " + SERVERLESS);
        }
        boolean refused = switch (service + " " + key) {
            case "confluent segment.bytes" -> Long.parseLong(value) < 50 << 20;
            case "confluent max.message.bytes" -> Long.parseLong(value) > 8 << 20;
            case "confluent min.cleanable.dirty.ratio", "express segment.bytes" -> true;
            case "redpanda min.compaction.lag.ms" -> true;
            case "eventhubs retention.ms" -> value.equals("-1");
            default -> false;
        };
        if (refused) {
            throw new PolicyViolationException(key + " cannot be " + value);
        }
    }

    public void configure(Map<String, ?> settings) {}

    public void close() {}
}
