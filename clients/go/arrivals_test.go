package posthorn_test

import (
	"testing"
	"time"

	"posthorn"
)

func TestAPublishLearnsWhetherItHasArrived(t *testing.T) {
	cluster := shop(t, posthorn.Handler{})
	broker := cluster.Broker()
	ann := posthorn.User("courier-ann")
	wait := posthorn.ArrivalWait(20 * time.Second)
	missed := value(broker.Publish(t.Context(), ann, "job", wait))(t)
	equal(t, missed.Arrived, false)
	equal(t, missed.Position != "", true)

	phone := cluster.Connect("courier-ann")
	equal(t, value(broker.Publish(t.Context(), ann, "job", wait))(t).Arrived, true)
	results := value(broker.PublishBatch(t.Context(),
		posthorn.Publication{To: ann, Message: "job", Options: []posthorn.Option{wait}},
		posthorn.Publication{To: posthorn.User("courier-ben"), Message: "job", Options: []posthorn.Option{wait}}))(t)
	equal(t, results[0].Arrived, true)
	equal(t, results[1].Arrived, false)
	fails(t, broker.Post(t.Context(), phone.ConnectionID, "job", wait), posthorn.ErrInvalid)
}

func TestAWaitForAnArrivalOutlastsTheTimeoutOfAnAttempt(t *testing.T) {
	const wait = 1500 * time.Millisecond
	cluster := shop(t, posthorn.Handler{})
	config := cluster.Config()
	config.AttemptTimeout = wait / 2
	others := posthorn.User("courier-ann").Except(cluster.Connect("courier-ann").ConnectionID)
	began := time.Now()
	equal(t, value(dial(t, config).Publish(t.Context(), others, "job", posthorn.ArrivalWait(wait)))(t).Arrived, false)
	equal(t, time.Since(began) >= wait, true)
}
