kind: Settings
name: api
env_from: [{ secret: api-env }]
env:
  CURRENCY: EUR
  API_TOKEN: { secret: api, key: token }
  AUTHORIZATION: { template: "Bearer $${api.token}" }
files:
  api.json: |
    { "generation": 1 }
schemas:
  api.json: { type: object, required: [generation], properties: { generation: { type: integer } } }
min_healthy_time: 1s
