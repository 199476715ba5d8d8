"""Passes each message sent to /publish on to all clients of /room, with uWebSockets."""

from socketify import App, AppListenOptions, OpCode


def join(client):
    client.subscribe("room")
    client.send("joined", OpCode.TEXT)


app = App()
app.ws("/room", {"open": join, "idle_timeout": 0})
app.ws("/publish", {"message": lambda _, message, opcode: app.publish("room", message, opcode)})
app.listen(AppListenOptions(port=9305, host="127.0.0.1"))
app.run()
