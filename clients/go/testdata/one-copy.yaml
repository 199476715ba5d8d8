# A stage with default settings: connections end with their node, and groups have no history.
apis:
  plain:
    route_selection_expression: $request.body.action
    stages:
      prod: { clients: [hub] }
