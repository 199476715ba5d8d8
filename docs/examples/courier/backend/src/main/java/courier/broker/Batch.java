package courier.broker;

import io.grpc.Status;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import posthorn.v1.GroupServiceGrpc;
import posthorn.v1.GroupServiceOuterClass.Audience;
import posthorn.v1.GroupServiceOuterClass.PublishBatchRequest;
import posthorn.v1.GroupServiceOuterClass.PublishManyResponse;
import posthorn.v1.GroupServiceOuterClass.PublishRequest;

/** Publishes a batch, and repeats only the failures that cannot end up behind a later message. */
public final class Batch {
  /** The result of one publish. Either its response or its error is null. */
  public record Result(PublishManyResponse response, BrokerException error) {}

  /** The publishes of one lane must stay in their order. */
  private record Lane(Audience audience, String key) {}

  private enum Progress {
    REJECTED,
    UNKNOWN,
    DONE
  }

  private static final class Item {
    private final PublishRequest request;
    private boolean isUnknown;
    private Failure failure;
    /** Null while the item needs another attempt. */
    private Result result;

    Item(PublishRequest request) {
      String key = request.getIdempotencyKey();
      String used = key.isEmpty() ? UUID.randomUUID().toString() : key;
      this.request = request.toBuilder().setIdempotencyKey(used).build();
    }

    Lane lane() {
      Audience.Builder audience = request.getAudience().toBuilder();
      return new Lane(audience.clearFilter().clearExceptConnectionIds().build(), request.getKey());
    }

    void onFailure(Failure failure) {
      this.failure = failure;
      isUnknown |= failure.isUnknown();
    }

    void giveUp(Call call) {
      result = new Result(null, call.error(failure, isUnknown));
    }
  }

  private final List<Item> items;

  Batch(List<PublishRequest> requests) {
    items = requests.stream().map(Item::new).toList();
  }

  List<Result> publish(Call call) {
    try {
      return call.repeat(() -> attempt(call));
    } catch (BrokerException last) {
      open().forEach(item -> item.giveUp(call));
      return results();
    }
  }

  private List<Result> attempt(Call call) throws Failure {
    List<Item> sent = open();
    List<PublishManyResponse> answers = send(call, sent);
    Map<Lane, Progress> furthest = new HashMap<>();
    for (int index = sent.size() - 1; index >= 0; index--) {
      Item item = sent.get(index);
      Progress progress = note(item, answers.get(index));
      Progress later = furthest.getOrDefault(item.lane(), Progress.REJECTED);
      boolean isOvertaken = later.compareTo(progress) > 0;
      furthest.put(item.lane(), isOvertaken ? later : progress);
      if (progress != Progress.DONE && (isOvertaken || !item.failure.isTransient())) {
        item.giveUp(call);
      }
    }
    if (!open().isEmpty()) {
      throw open().get(0).failure;
    }
    return results();
  }

  private static List<PublishManyResponse> send(Call call, List<Item> sent) throws Failure {
    PublishBatchRequest.Builder request = PublishBatchRequest.newBuilder();
    sent.forEach(item -> request.addPublishes(item.request));
    try {
      List<PublishManyResponse> answers =
          call.send(GroupServiceGrpc.getPublishBatchMethod(), request.build()).getResultsList();
      if (answers.size() != sent.size()) {
        throw Failure.ofResult(Status.INTERNAL.withDescription("wrong number of results"), "");
      }
      return answers;
    } catch (Failure failure) {
      sent.forEach(item -> item.onFailure(failure));
      throw failure;
    }
  }

  private static Progress note(Item item, PublishManyResponse answer) {
    Status status = Status.fromCodeValue(answer.getCode()).withDescription(answer.getMessage());
    if (status.isOk()) {
      item.result = new Result(answer, null);
      return Progress.DONE;
    }
    item.onFailure(Failure.ofResult(status, answer.getReason()));
    return item.failure.isUnknown() ? Progress.UNKNOWN : Progress.REJECTED;
  }

  private List<Item> open() {
    return items.stream().filter(item -> item.result == null).toList();
  }

  private List<Result> results() {
    return items.stream().map(item -> item.result).toList();
  }
}
