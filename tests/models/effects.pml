/* One request that makes two effects, while other requests write and gateways fail.
 *
 * It follows exec_wrapper/adapters/outside/ledger.py and execution.py, and replica_manager/proxy/gateway/core.py. Each
 * step of the ledger is one stable request. A message that a gateway has signed can be ordered at any later time, any
 * number of times or never, which covers lost, void, late and leaked messages. A gateway that dies or pauses simply
 * takes no further step, or takes it late. The deadline may pass at any time. Lookups, limits and the expiry of
 * signatures are left out.
 *
 * With MAIL, the model is instead one mail in outbox.py, whose relay may take any time. A tick is the pause between two
 * renewals. A gateway is punctual as long as one of its renewals is ordered in every three ticks.
 *
 * The shop gives each row the next id. The request inserts its order, and names the order's id in both effects.
 *
 * Invariant: Each effect leaves at most once. If one has left, the request has the hold or its order is in the
 *   database, and its client is not told "not executed". No other write is lost. The service receives only the remote
 *   side's answer to the call that it has made. A write that arrives after the deadline ends the hold.
 *   No claim wins a mail that a punctual gateway is sending, and no other gateway prolongs the lease of a dead one.
 * Bounds: two effects, two other writes, and CLAIMS claims, each with its own nonce and by any gateway.
 * Covers: G1, G2, G3, G4, G5, G7, G8, G9
 *
 * Holds (quick): CLAIMS=3
 * Holds (large): CLAIMS=5
 * Holds (quick): CLAIMS=3 MAIL
 * Fails (long): CLAIMS=3 MAIL WITHOUT_RENEWAL -- G1: a slow relay gets a second copy
 * Fails (long): CLAIMS=3 MAIL WITHOUT_OWN_LEASE -- G1: a former claim keeps the mail from being sent
 * Fails (long): CLAIMS=3 WITHOUT_UNDO -- G2: a request that was not executed leaves its order
 * Fails (quick): CLAIMS=3 WITHOUT_HOLD -- G3: another write takes the id of the order
 * Fails (quick): CLAIMS=3 WITHOUT_FIRST_NONCE -- G4: two gateways send the same effect
 * Fails (long): CLAIMS=3 WITHOUT_VOTED_CLAIM -- G4: a gateway sends an effect after a void claim
 * Fails (long): CLAIMS=3 WITHOUT_ONCE -- G4: a gateway sends again after the reply to a repeated claim
 * Fails (long): CLAIMS=3 WITHOUT_STEP -- G5: a leaked resume answers the next call
 * Fails (long): CLAIMS=3 WITHOUT_MATCH -- G7: a replay ends without the order that was paid
 * Fails (quick): CLAIMS=3 WITHOUT_PREFIX -- G8: an abandoned request loses the order that was paid
 * Fails (long): CLAIMS=3 WITHOUT_EARLIER_CLAIM -- G8: the same, because only the second effect is unclaimed
 * Fails (long): CLAIMS=3 WITHOUT_EXPIRY -- G8: a hold outlasts its deadline
 * Fails (long): CLAIMS=3 WITHOUT_SIGNATURE -- G9: a client forges an answer
 */

#define ORDER 9
mtype = { unseen, parked, completed, interrupted, not_executed };

/* the service's database */
byte row[4], last_id;

/* the ledger */
mtype request = unseen;
byte step, winner, order_id;            /* `winner`: the nonce that has won this step, from 1; 0 if none has */
bool has_claimed_effect, is_late;

/* the claims, by nonce */
byte claim_count, step_of[CLAIMS + 1];
bool has_won[CLAIMS + 1], has_sent[CLAIMS + 1];    /* after sending, the gateway signs `resume` and `abandon` */

/* the world */
byte sent[2], paid_id, write_count, written_id[2];
byte n;

inline insert_order() {
  row[order_id] = ORDER; last_id = order_id
}

inline abandon() {
  if
#ifdef WITHOUT_EARLIER_CLAIM
  :: winner ->
#else
  :: has_claimed_effect ->
#endif
#ifndef WITHOUT_PREFIX
     insert_order();
#endif
     request = interrupted; printf("the request is abandoned, and its prefix is applied\n")
  :: else -> request = not_executed; printf("the request is abandoned without a trace\n")
  fi
}

inline park() {
  order_id = last_id + 1; request = parked; printf("the request parks with the order %d\n", order_id);
#ifdef WITHOUT_UNDO
  insert_order()
#endif
}

inline write() {
  if
#ifndef WITHOUT_HOLD
  :: request == parked ->
     printf("a write gets busy\n");
#ifndef WITHOUT_EXPIRY
     if :: is_late -> abandon() :: else fi;
#endif
     assert(!is_late || request != parked)
#endif
  :: else ->
     last_id++; written_id[write_count] = last_id; write_count++; row[last_id] = write_count;
     printf("a write inserts the row %d\n", last_id)
  fi
}

inline order_claim() {
  if
  :: is_late -> abandon()
#ifdef WITHOUT_FIRST_NONCE
  :: !is_late && step_of[n] == step ->
#else
  :: !is_late && step_of[n] == step && (!winner || winner == n) ->
#endif
     winner = n; has_claimed_effect = true; printf("claim %d wins effect %d\n", n, step);
     if :: has_won[n] = true :: printf("the reply is lost\n") fi
  :: else
  fi
}

inline send() {
  printf("claim %d sends effect %d for the order %d\n", n, step_of[n], order_id);
  has_sent[n] = true; has_won[n] = false; sent[step_of[n]]++; paid_id = order_id;
  assert(sent[step_of[n]] == 1)
}

/* `is_true`: the answer is the remote side's, and belongs to the open call. */
inline replay(is_true) {
  assert(is_true);
  if
  :: step == 0 -> step = 1; winner = 0; is_late = false; printf("the replay parks at the second effect\n")
  :: step == 1 -> insert_order(); request = completed; printf("the replay completes\n")
  :: printf("the replay crashes\n"); abandon()
  :: printf("the replay ends without asking for the recorded effects\n");
#ifdef WITHOUT_MATCH
     request = completed
#else
     abandon()
#endif
  fi
}

#ifdef WITHOUT_STEP
#define IS_CURRENT true
#else
#define IS_CURRENT (step_of[n] == step && winner == n)
#endif
#ifdef WITHOUT_ONCE
#define MAY_SEND has_won[n]
#else
#define MAY_SEND (has_won[n] && !has_sent[n])
#endif
#define IS_SIGNED (n <= claim_count)

#ifdef MAIL
#define LEASE 4
byte lease, silence;    /* the ticks until the mail is due, and since the last message of `winner` */
bool is_delivered;

inline renew() {
  if :: winner == n -> silence = 0 :: else fi;
  if
#if defined(WITHOUT_OWN_LEASE)
  :: true -> lease = LEASE
#elif !defined(WITHOUT_RENEWAL)
  :: winner == n -> lease = LEASE
#endif
  :: else
  fi
}

active proctype outbox() {
  do
  :: atomic {
       !is_delivered;
       select(n : 1 .. CLAIMS);
       if
       :: printf("a tick passes\n"); lease = (lease -> lease - 1 : 0); silence = (silence < LEASE -> silence + 1 : LEASE)
       :: !lease && claim_count < CLAIMS ->
          claim_count++; printf("claim %d wins the mail\n", claim_count);
          assert(!winner || silence == LEASE);
          winner = claim_count; lease = LEASE; silence = 0
       :: IS_SIGNED -> printf("renew %d\n", n); renew()
       :: winner == n -> printf("failed %d\n", n); winner = 0; lease = 1; silence = 0
       :: IS_SIGNED -> printf("done %d\n", n); is_delivered = true
       fi;
       assert(silence < LEASE || !lease);
       n = 0
     }
  od
}
#else
active proctype cell() {
  do
  :: atomic {
       select(n : 1 .. CLAIMS);
       if
       :: request == unseen -> park()
       :: write_count < 2 -> write()
       :: request == parked && !is_late -> is_late = true; printf("the deadline passes\n")

       :: request == parked && claim_count < CLAIMS ->
          claim_count++; step_of[claim_count] = step; printf("a gateway signs claim %d\n", claim_count)
       :: request == parked && IS_SIGNED -> order_claim()
#ifdef WITHOUT_VOTED_CLAIM
       :: request == parked && IS_SIGNED && !winner -> has_won[n] = true; printf("claim %d wins, but is void\n", n)
#endif
       :: MAY_SEND -> send()
       :: request == parked && has_sent[n] && IS_CURRENT -> printf("resume %d\n", n); replay(step_of[n] == step)
       :: request == parked && has_sent[n] && IS_CURRENT -> printf("abandon %d\n", n); abandon()
#ifdef WITHOUT_SIGNATURE
       :: request == parked && winner -> printf("a client forges a resume\n"); replay(false)
#endif
       :: else
       fi;
       assert(!paid_id || request == parked || row[paid_id] == ORDER);
       assert(request != not_executed || (!paid_id && row[order_id] != ORDER));
       assert(write_count < 1 || row[written_id[0]] == 1);
       assert(write_count < 2 || row[written_id[1]] == 2);
       n = 0
     }
  od
}
#endif
