import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.Random;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import org.tikv.common.BytePairWrapper;
import org.tikv.common.ByteWrapper;
import org.tikv.common.TiConfiguration;
import org.tikv.common.TiSession;
import org.tikv.common.exception.GrpcException;
import org.tikv.common.exception.TiBatchWriteException;
import org.tikv.common.util.ConcreteBackOffer;
import org.tikv.shade.com.google.protobuf.ByteString;
import org.tikv.txn.KVClient;
import org.tikv.txn.TwoPhaseCommitter;

/**
 * Money moves between accounts with tikv-client-java, until standard input ends. Each transfer leaves a receipt; then money and
 * receipts are compared. That client has optimistic transactions alone, and leaves their phases to its user.
 *
 * <p>Usage: Bank SCHEDULER_HOST:PORT [AUTHORITY CERTIFICATE KEY]
 */
public final class Bank {
  private static final int ACCOUNTS = 100;
  private static final int BALANCE = 1000;
  private static final int WORKERS = 4;
  private static final int TOLD = 20;
  private static final int ATTEMPTS = 1000;
  private static final int PATIENCE_MS = 40_000;
  // Who gives up in the middle holds up the others for so long, and who takes longer is rolled back by them: another store leads
  // after one or two seconds.
  private static final long LOCK_TTL_MS = 3_000;

  /** What a worker knows of a transfer. */
  private enum Outcome {
    DONE,
    UNKNOWN
  }

  private static final class Transfer {
    int from;
    int to;
    int amount;
    Outcome outcome;
  }

  private final TiSession session;
  private final KVClient client;
  private final AtomicInteger made = new AtomicInteger();
  private final AtomicBoolean stop = new AtomicBoolean();

  private Bank(TiSession session) {
    this.session = session;
    this.client = session.createKVClient();
  }

  private static byte[] bytes(String text) {
    return text.getBytes(StandardCharsets.UTF_8);
  }

  private static byte[] bytes(int number) {
    return bytes(Integer.toString(number));
  }

  private static byte[] account(int number) {
    return bytes(String.format("account-%03d", number));
  }

  private static byte[] receipt(int worker, int number) {
    return bytes(String.format("receipt-%02d-%08d", worker, number));
  }

  private long now() {
    return session.getTimestamp().getVersion();
  }

  /** The value of a key at a moment; empty if there is none. */
  private String read(byte[] key, long at) {
    try {
      return client.get(ByteString.copyFrom(key), at).toStringUtf8();
    } catch (GrpcException error) {
      if (!isLockResolverStuck(error)) {
        throw error;
      }
      System.out.println("repeating a read whose lock resolver was stuck on a dead store");
      return client.get(ByteString.copyFrom(key), at).toStringUtf8();
    }
  }

  /**
   * A call moves to the new leader when its store dies, but its lock resolver keeps the old
   * connection until the call gives up. A new call has a new resolver.
   */
  private static boolean isLockResolverStuck(Throwable error) {
    while (error.getCause() != null) {
      error = error.getCause();
    }
    return "getKvResolveLockMethod failed without a cause".equals(error.getMessage());
  }

  private static ConcreteBackOffer patience() {
    return ConcreteBackOffer.newCustomBackOff(PATIENCE_MS);
  }

  /**
   * Sets keys as of {@code start}; the first one decides.
   *
   * @return whether it is certain that it has
   * @throws TiBatchWriteException others were faster, and nothing has changed
   */
  private boolean write(long start, List<BytePairWrapper> pairs) throws Exception {
    BytePairWrapper primary = pairs.get(0);
    List<BytePairWrapper> others = pairs.subList(1, pairs.size());
    try (TwoPhaseCommitter committer = new TwoPhaseCommitter(session, start, LOCK_TTL_MS)) {
      committer.prewritePrimaryKey(patience(), primary.getKey(), primary.getValue());
      committer.prewriteSecondaryKeys(primary.getKey(), others.iterator(), PATIENCE_MS);
      long commit = now();
      try {
        committer.commitPrimaryKey(patience(), primary.getKey(), commit);
      } catch (TiBatchWriteException | GrpcException error) {
        // The client also asks again and again, and says this in the end, when others have rolled the transaction back.
        return false;
      }
      List<ByteWrapper> keys = new ArrayList<>();
      others.forEach(pair -> keys.add(new ByteWrapper(pair.getKey())));
      try {
        committer.commitSecondaryKeys(keys.iterator(), commit, PATIENCE_MS);
      } catch (TiBatchWriteException error) {
        // Whoever reads them finds the primary.
        System.out.println("left to others: " + error.getMessage());
      }
      return true;
    }
  }

  private Outcome make(Transfer transfer, byte[] mark) throws Exception {
    for (int attempt = 1; ; attempt++) {
      long start = now();
      byte[] from = account(transfer.from);
      byte[] to = account(transfer.to);
      int there = Integer.parseInt(read(from, start));
      int here = Integer.parseInt(read(to, start));
      List<BytePairWrapper> pairs = new ArrayList<>();
      pairs.add(new BytePairWrapper(from, bytes(there - transfer.amount)));
      pairs.add(new BytePairWrapper(to, bytes(here + transfer.amount)));
      pairs.add(new BytePairWrapper(mark, bytes(transfer.amount)));
      try {
        return write(start, pairs) ? Outcome.DONE : Outcome.UNKNOWN;
      } catch (TiBatchWriteException error) {
        if (attempt == ATTEMPTS) {
          throw error;
        }
      }
    }
  }

  private List<Transfer> work(int worker) throws Exception {
    Random draw = new Random(worker);
    List<Transfer> all = new ArrayList<>();
    while (!stop.get()) {
      Transfer transfer = new Transfer();
      transfer.from = draw.nextInt(ACCOUNTS);
      transfer.to = (transfer.from + 1 + draw.nextInt(ACCOUNTS - 1)) % ACCOUNTS;
      transfer.amount = 1 + draw.nextInt(20);
      transfer.outcome = make(transfer, receipt(worker, all.size()));
      all.add(transfer);
      int made = this.made.incrementAndGet();
      if (made % TOLD == 0) {
        System.out.println(made + " transfers");
      }
    }
    return all;
  }

  /** Compares what is there with what the workers know. Returns how many transfers nobody knew the end of. */
  private int audit(List<List<Transfer>> all) {
    long now = now();
    int[] expected = new int[ACCOUNTS];
    java.util.Arrays.fill(expected, BALANCE);
    int unknown = 0;
    for (int worker = 0; worker < all.size(); worker++) {
      for (int i = 0; i < all.get(worker).size(); i++) {
        Transfer transfer = all.get(worker).get(i);
        boolean isThere = !read(receipt(worker, i), now).isEmpty();
        if (transfer.outcome == Outcome.UNKNOWN) {
          unknown++;
        } else if (!isThere) {
          throw new AssertionError("receipt " + worker + "/" + i + " is lost");
        }
        if (isThere) {
          expected[transfer.from] -= transfer.amount;
          expected[transfer.to] += transfer.amount;
        }
      }
    }
    for (int i = 0; i < ACCOUNTS; i++) {
      String found = read(account(i), now);
      if (!found.equals(Integer.toString(expected[i]))) {
        throw new AssertionError("account " + i + " has " + found + ", not " + expected[i]);
      }
    }
    return unknown;
  }

  private void run() throws Exception {
    List<BytePairWrapper> accounts = new ArrayList<>();
    for (int i = 0; i < ACCOUNTS; i++) {
      accounts.add(new BytePairWrapper(account(i), bytes(BALANCE)));
    }
    if (!write(now(), accounts)) {
      throw new AssertionError("the accounts could not be opened");
    }
    List<List<Transfer>> all = new ArrayList<>();
    List<Thread> threads = new ArrayList<>();
    for (int i = 0; i < WORKERS; i++) {
      int worker = i;
      all.add(null);
      Thread thread =
          new Thread(
              () -> {
                try {
                  all.set(worker, work(worker));
                } catch (Throwable error) {
                  // Nobody waits for the others then.
                  error.printStackTrace(System.out);
                  System.out.flush();
                  Runtime.getRuntime().halt(1);
                }
              });
      threads.add(thread);
      thread.start();
    }
    while (System.in.read() >= 0) {}
    stop.set(true);
    for (Thread thread : threads) {
      thread.join();
    }
    int unknown = audit(all);
    System.out.printf(
        "ok accounts and receipts agree; of %d transfers the client did not know the end of %d%n",
        made.get(), unknown);
    System.out.println(made.get() + ACCOUNTS + " checks passed");
  }

  public static void main(String[] arguments) throws Exception {
    TiConfiguration settings = TiConfiguration.createDefault(arguments[0]);
    if (arguments.length == 4) {
      settings.setTlsEnable(true);
      settings.setTrustCertCollectionFile(arguments[1]);
      settings.setKeyCertChainFile(arguments[2]);
      settings.setKeyFile(arguments[3]);
    }
    try (TiSession session = TiSession.create(settings)) {
      new Bank(session).run();
    }
    System.exit(0);
  }
}
