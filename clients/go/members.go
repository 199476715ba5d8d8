// Changes the groups and tags of connections, and closes them. Each call succeeds only once all nodes have answered.

package posthorn

import (
	"context"

	pb "posthorn/posthornv1"
)

// AddToGroups adds the audience's current connections to 1 to 100 groups.
func (c *Client) AddToGroups(ctx context.Context, audience Audience, groups ...string) (Result, error) {
	return counted(c.Groups.AddToGroups(ctx, &pb.AddToGroupsRequest{Audience: c.Audience(audience), Groups: groups}))
}

// RemoveFromGroups removes the audience's connections from 1 to 100 groups. No later message reaches them there.
func (c *Client) RemoveFromGroups(ctx context.Context, audience Audience, groups ...string) (Result, error) {
	return counted(c.Groups.RemoveFromGroups(ctx, &pb.RemoveFromGroupsRequest{Audience: c.Audience(audience), Groups: groups}))
}

// SetTags sets tags of the audience's connections. An empty value removes a tag.
func (c *Client) SetTags(ctx context.Context, audience Audience, tags map[string]string) (Result, error) {
	return counted(c.Groups.SetTags(ctx, &pb.SetTagsRequest{Audience: c.Audience(audience), Tags: tags}))
}

// CloseConnections closes the audience's connections with a WebSocket close code, where 0 means 1000. If the call is
// repeated, it also closes connections that were opened between its attempts.
func (c *Client) CloseConnections(ctx context.Context, audience Audience, code uint16, reason string) (Result, error) {
	request := &pb.CloseConnectionsRequest{Audience: c.Audience(audience), CloseCode: uint32(code), CloseReason: reason}
	return counted(c.Groups.CloseConnections(ctx, request))
}

func counted(reply interface{ GetReached() *pb.Reached }, err error) (Result, error) {
	if err != nil {
		return Result{}, err
	}
	return resultOf(reply.GetReached()), nil
}
