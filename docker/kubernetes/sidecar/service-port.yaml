# The port of your Service that carries the API's traffic. Set its position in both paths, counting from 0, and its name.
# The build fails unless the port at that position has that name. Repeat both lines for each further port of the API.
- { op: test, path: /spec/ports/0/name, value: http }
- { op: add, path: /spec/ports/0/targetPort, value: oncegate }
